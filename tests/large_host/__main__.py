"""`python -m tests.large_host`: print what an operation on one port costs on a small and on a large host.

With `--against CHECKOUT`, that checkout is measured too, in the same run. It needs a `.venv` only if its dependencies
differ.
"""

import argparse
import asyncio
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from holdfast.shared.protocol.fabric import Mode

from .stack import REPOSITORY, Cost, LargeHost, large_host, parse_checkout
from .tree import FUNCTIONS

_SMALL: Final = 100
_RESETS: Final = 8
_COLUMNS: Final[dict[str, Callable[[Cost], float]]] = {
    "config reads": lambda cost: cost.reads.total(),
    "whole config spaces read": lambda cost: cost.config_spaces,
    "NATS messages": lambda cost: cost.messages,
    "NATS payload, kB": lambda cost: cost.message_bytes / 1e3,
    "ledger, kB": lambda cost: cost.ledger_bytes / 1e3,
    "CPU of the fabric, ms": lambda cost: cost.cpu_s["fabric"] * 1e3,
    "CPU of NATS and all services, ms": lambda cost: sum(cost.cpu_s.values()) * 1e3,
}


def _print(line: str) -> None:
    print(line, flush=True)  # noqa: T201 - the report


async def _one_hold(host: LargeHost) -> Cost:
    async with host.measure() as cost:
        await (await host.hold(1)).wait_for_success()
    return cost


async def compare_holds(checkout: Path, options: argparse.Namespace) -> None:
    """Print the medians of a hold on both hosts. The runs alternate, so that other load affects both alike."""
    async with (
        large_host(_SMALL, options.mode, checkout=checkout) as small,
        large_host(options.functions, options.mode, checkout=checkout) as large,
    ):
        runs = [(await _one_hold(small), await _one_hold(large)) for _ in range(options.runs)]
    _print(f"  {'one hold; functions:':34}{_SMALL:>8}{options.functions:>8}{'ratio':>8}")
    for name, value in _COLUMNS.items():
        few, many = (statistics.median(map(value, costs)) for costs in zip(*runs, strict=True))
        _print(f"  {name:34}{few:8.0f}{many:8.0f}{many / few:8.2f}")


async def reset_at_once(checkout: Path, options: argparse.Namespace) -> None:
    """Print the result of simultaneous resets. A hold on another port sends heartbeats throughout."""
    _print(f"  {_RESETS} resets at once, with {options.functions} functions and {options.open_files} open files:")
    async with (
        large_host(options.functions, options.mode, checkout=checkout) as host,
        host.holding(_RESETS + 1) as hold,
    ):
        await asyncio.to_thread(host.tree.add_open_files, options.open_files)
        async with host.measure() as cost:
            resets = [await host.reset(slot) for slot in range(1, _RESETS + 1)]
            codes = [await reset.process.wait_exited() for reset in resets]
    _print(f"    {codes.count(0)} succeeded, in {cost.elapsed_s:.1f} s")
    for reset in (reset for reset in resets if reset.process.exit_code):
        _print(f"    exit code {reset.process.exit_code}: {reset.lines[-1]}")
    if cost.heartbeat_waits:
        _print(f"    longest wait of {len(cost.heartbeat_waits)} heartbeats: {max(cost.heartbeat_waits):.3f} s")
    _print(f"    exit code of the hold on another port: {hold.process.exit_code}")


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.large_host", description=__doc__)
    parser.add_argument("--against", type=parse_checkout, metavar="CHECKOUT")
    parser.add_argument("--mode", type=Mode, choices=(Mode.GUARD, Mode.PROTECT, Mode.OWN), default=Mode.GUARD)
    parser.add_argument("--functions", type=int, default=3000, help="of the large host (default: %(default)s)")
    parser.add_argument("--open-files", type=int, default=500_000, help="during the resets (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=5, help="holds on each host (default: %(default)s)")
    options = parser.parse_args(arguments)
    if options.runs < 1 or options.functions not in FUNCTIONS:
        parser.error(f"--runs must be at least 1, and --functions between {FUNCTIONS[0]} and {FUNCTIONS[-1]}")
    for checkout in filter(None, (options.against, REPOSITORY)):
        _print(f"{checkout}, mode {options.mode}")
        await compare_holds(checkout, options)
        await reset_at_once(checkout, options)


if __name__ == "__main__":
    asyncio.run(main())
