"""Make one call of the Python API for a device, and print how it has ended: `call_api.py CALL DEVICE`."""

import asyncio
import sys

import holdfast


async def reset_async(device):
    async with holdfast.connect() as host:
        return await host.reset(device)


def hold(device):
    with holdfast.hold(device):
        pass


CALLS = {
    "status": holdfast.status,
    "hold": hold,
    "reset": holdfast.reset,
    "reset_checked": lambda device: holdfast.reset(device, check=True),
    "reset_async": lambda device: asyncio.run(reset_async(device)),
}

if __name__ == "__main__":
    try:
        result = CALLS[sys.argv[1]](sys.argv[2])
    except holdfast.Failure as failure:
        kind = next(kind.__name__ for kind in type(failure).__mro__ if kind.__name__ in holdfast.__all__)
        sys.stdout.write(f"raises {kind} {failure.code:d}")
    else:
        sys.stdout.write(f"returns {result.exit_code:d}" if isinstance(result, holdfast.Outcome) else "returns")
