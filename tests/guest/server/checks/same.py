"""Whether a card has the same name and resources after an operation as with Linux alone."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from tests.guest.holdfast import Holdfast
from tests.guest.server.bed import ServerBed
from tests.guest.server.inventory import read_configuration
from tests.guest.server.layout import NIC, PAIR, SWITCH_B, Slot

from .row import Row

_NIC: Final = NIC.function
_SLOTS_WITH_INTERFACE: Final = (NIC, PAIR)
_SWAP_S: Final = 0.3
_SHOWN_DIFFERENCES: Final = 3


def _reset(bed: ServerBed) -> None:
    bed.set_nic(up=False)  # Holdfast refuses a NIC that is up
    if bed.holdfast is None:
        bed.guest.run(f"echo 1 > /sys/bus/pci/devices/{_NIC}/reset")
    else:
        _run_command(bed.holdfast, "reset", _NIC, "--yes")


def _hold(bed: ServerBed) -> None:
    bed.set_nic(up=False)
    if bed.holdfast is None:
        _rebind(bed, _NIC)
    else:
        _run_command(bed.holdfast, "hold", _NIC, "--drivers", "unbind", "--", "true")


def _reload_driver(bed: ServerBed) -> None:
    for function in bed.inventory().below(*_SLOTS_WITH_INTERFACE):
        if function.interface:
            _rebind(bed, function.address)


def _swap(bed: ServerBed) -> None:
    pull, seat = (bed.links.command(action, NIC.port) for action in ("pull", "seat"))
    _wait_for_rebind(bed, NIC, lambda: bed.guest.run(f"{pull} && sleep {_SWAP_S} && {seat}"))


def _fail_recovery(bed: ServerBed) -> None:
    if bed.holdfast is not None:
        _wait_for_rebind(bed, PAIR, lambda: bed.links.act(PAIR.error, PAIR.port))
        return
    # Linux has no second stage, so the baseline is what an operator would do.
    failure = f"{PAIR.port}: AER: device recovery failed"
    earlier = bed.guest.dmesg().count(failure)
    bed.links.act(PAIR.error, PAIR.port)
    bed.guest.eventually(lambda: bed.guest.dmesg().count(failure) > earlier, "the failure of the recovery")
    bed.reseat(PAIR)


class _Operation(NamedTuple):
    name: str
    slots: tuple[Slot, ...]
    run: Callable[[ServerBed], None]


# A wrong name or size lasts until the card is enumerated again, so the operations that change least come first.
_OPERATIONS: Final = (
    _Operation("`reset`", (NIC,), _reset),
    _Operation("`hold --drivers unbind`", (NIC,), _hold),
    _Operation("a failed recovery and the second stage", (PAIR,), _fail_recovery),
    _Operation("a driver reload", _SLOTS_WITH_INTERFACE, _reload_driver),
    _Operation("a hot-add", (NIC,), lambda bed: bed.reseat(NIC)),
    _Operation("a swap", (NIC,), _swap),
    _Operation("a hot-add of a switch", (SWITCH_B,), lambda bed: bed.reseat(SWITCH_B)),
)


def check_same(bed: ServerBed, runs: int = 1) -> Iterator[Row]:
    """Compare interface names, Max Payload Sizes, bus numbers and bridge windows after each operation."""
    bed.stop_holdfast()
    alone = {operation: _run(bed, operation) for operation in _OPERATIONS}
    with bed.protected():
        for operation, expected in alone.items():
            results = [_run(bed, operation) for _ in range(runs)]
            found = next((result for result in results if result != expected), expected)
            yield _compare(f"names and resources after {operation.name}", expected, found)
    bed.reseat(*_SLOTS_WITH_INTERFACE, SWITCH_B)  # later sections must not inherit a difference


def _run(bed: ServerBed, operation: _Operation) -> dict[str, str]:
    operation.run(bed)
    bed.wait_until_settled()
    return read_configuration(bed.guest, *operation.slots)


def _compare(check: str, expected: Mapping[str, str], found: Mapping[str, str]) -> Row:
    different = [key for key in {**expected, **found} if expected.get(key) != found.get(key)]
    if not different:
        names = [value for key, value in expected.items() if key.endswith(" name")]
        sizes = sorted({value for key, value in expected.items() if key.endswith(" MPS")})
        return Row(check, ", ".join((*names, f"MPS {' and '.join(sizes)}")), "the same", "the same", met=True)

    def describe(values: Mapping[str, str]) -> str:
        shown = [f"{key.removeprefix('0000:')} {values.get(key, 'absent')}" for key in different[:_SHOWN_DIFFERENCES]]
        return ", ".join(shown) + (f" and {len(different) - len(shown)} more" if len(different) > len(shown) else "")

    return Row(check, describe(expected), describe(found), "the same", met=False)


def _run_command(holdfast: Holdfast, *arguments: str) -> None:
    code, output = holdfast.run(*arguments)
    assert code == 0, f"holdfast {arguments[0]} ended with {code}: {output}"


def _rebind(bed: ServerBed, function: str) -> None:
    bed.guest.run(f"cd /sys/bus/pci/drivers/e1000e && echo {function} > unbind && echo {function} > bind")


def _wait_for_rebind(bed: ServerBed, slot: Slot, action: Callable[[], object]) -> None:
    """Run `action`, and wait until no function of the card has its previous driver instance."""

    def bindings() -> set[int]:
        return {function.binding for function in bed.inventory().below(slot) if function.binding is not None}

    before = bindings()
    action()
    bed.guest.eventually(lambda: before.isdisjoint(bindings()), f"the drivers in {slot} to be unbound")
