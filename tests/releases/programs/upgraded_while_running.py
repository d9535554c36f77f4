"""A program whose Holdfast is upgraded in place, after the statement in its third argument has run.

python -P upgraded_while_running.py OLD_PACKAGE NEW_PACKAGE STATEMENT
"""

import asyncio
import importlib
import socket
import sys
import tempfile
from pathlib import Path


async def use_api(holdfast):
    async with holdfast.connect() as host:
        assert (await host.status()).ports
        assert (await host.reset("3b:00.0", wait_s=30)).exit_code is holdfast.ExitCode.OK
        assert [event async for event in host.events()]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        try:
            async with holdfast.connect(url=f"nats://127.0.0.1:{closed.getsockname()[1]}"):
                sys.exit("connected without a server")
        except holdfast.Failure:
            pass


def main(old, new, statement):
    with tempfile.TemporaryDirectory() as folder:
        link = Path(folder, "holdfast")
        link.symlink_to(old)
        sys.path.insert(0, folder)
        holdfast = importlib.import_module("holdfast")
        exec(statement, {"holdfast": holdfast})  # noqa: S102
        link.unlink()
        link.symlink_to(new)
        importlib.invalidate_caches()
        with holdfast.hold("5e:00.0", check=True):
            pass
        asyncio.run(use_api(holdfast))


if __name__ == "__main__":
    main(*sys.argv[1:])
