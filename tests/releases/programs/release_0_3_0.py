"""A program for release 0.3.0. It must keep running unchanged against `holdfast up`."""

import asyncio
import subprocess

import holdfast


async def main():
    async with holdfast.connect(timeout_s=60) as host:
        assert (await host.status("3b:00.0")).ports[0].port == "0000:00:02.0"
        outcome = await host.reset("3b:00.0", method="bus", subtree=True, wait_s=60, check=True)
        assert outcome.exit_code is holdfast.ExitCode.OK
        async with host.hold(["5e:00.0"], check=True, disable_error_reporting=True):
            await host.inject("link_flap", "5e:00.0", for_s=0.1)
        assert "lease.masked" in {event.what async for event in host.events("5e:00.0")}
        try:
            await host.reset("ee:00.0")
        except holdfast.Failure as failure:
            code = failure.code
        assert code is holdfast.ExitCode.ABSENT


asyncio.run(main())
with holdfast.hold("5e:00.0", check=True, accept="revision", wait_s=60) as lease:
    subprocess.run(["holdfast", "reset", "5e:00.0", "--yes"], check=True)
assert lease.outcomes["0000:5e:00.0"] == "kept"
