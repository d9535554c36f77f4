import asyncio
from pathlib import Path

from acme import Driver

import holdfast

A, B, SLOT = "0000:03:00.0", "0000:04:00.0", "slot:1"


async def run_races():
    async def race(*steps):  # each is an event, a target and fields; returns the verdicts of the one with `wait`
        results = await asyncio.gather(*(host.inject(what, target, **fields) for what, target, fields in steps))
        return next(result.verdicts for result in results if isinstance(result, holdfast.Outcome))

    wait, slow = {"wait": True}, ("stuck_training", SLOT, {"for_s": 30})
    topology = Path(__file__).with_name("card.toml")
    async with holdfast.simulate(topology) as host, host.drive(A, Driver()), host.drive(B, Driver()):
        assert (await race(("interrupt_lost", "slot:2", {"service": "aer"}), ("link_flap", B, wait)))[B] == "kept"
        assert (await race(("interrupt_lost", SLOT, {"service": "dpc"}), ("dpc", SLOT, wait)))[A] == "kept"
        assert (await race(("interrupt_lost", SLOT, {"service": "hotplug"}), ("dpc", SLOT, wait)))[A] == "kept"
        assert (await race(("error", "01:00.0", {"name": "MalfTLP"} | wait)))[A] == "kept"  # above the switch
        assert (await host.reset(B, method="slot")).verdicts[B] == "kept"
        assert (await race(slow, ("dpc", SLOT, wait), ("remove", SLOT, {"after_s": 0.1})))[A] == "removed"
        assert "failed" not in (await race(slow, ("insert", SLOT, {}), ("dpc", SLOT, {"after_s": 0.5} | wait))).values()


def test_seven_races():
    asyncio.run(run_races())
