"""The sections that run on the recovery test bed: cards in use during a recovery, and the time to remove a card."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from tests.guest.recovery import removal
from tests.guest.recovery.bed import RecoveryBed
from tests.guest.recovery.command import LINUX, switch_mode
from tests.guest.recovery.model import Card, Fault, Outcome, Platform
from tests.guest.recovery.table import summarize

from .row import Row, compare_times

_TAINT_DIE: Final = 1 << 7  # the kernel has had an oops
_REMOVAL_MARGIN_S: Final = 0.5
# pciehp gives up after 4 s, even on a working card. After a longer containment, only the kernel's wait for the link, of
# up to 2.2 s, shows that a card is gone from a slot that declares no pins.
_LONG_CONTAINMENT_MARGIN_S: Final = 3.2
_CONTAINED_PULL_MARGINS_S: Final = {2: 1.0, 6: _LONG_CONTAINMENT_MARGIN_S}  # by the duration of the containment
_REMOVALS: Final = {
    "pull": "NVMe drive",
    "nic-pull": "e1000e that is up",
    "yank": "NVMe drive, with DPC",
    "dpc-pull": "slow card during its recovery",
}


class _Case(NamedTuple):
    name: str
    fault: Fault
    pciehp_waits: bool = True


_CASES: Final = {
    Platform.NATIVE: (
        _Case("DPC, pciehp does not wait", Fault.DPC, pciehp_waits=False),
        _Case("DPC, pciehp waits 4 s", Fault.DPC),
        _Case("fatal AER", Fault.FATAL),
    ),
    Platform.FIRMWARE_FIRST: (_Case("EDR", Fault.EDR), _Case("GHES", Fault.GHES)),
}


def check_recovery(bed: RecoveryBed, runs: int = 1) -> Iterator[Row]:
    """Inject each fault at all three cards while they are in use.

    Linux alone runs last, because it can crash: in 5.10.223, DPC recovery polls a card that pciehp has already freed.
    """
    bed.prepare_holdfast()
    bed.protects_drives = False
    by_default = {case: _run_case(bed, case, runs) for case in _prepare_cases(bed, "protect") if case.pciehp_waits}
    bed.stop_holdfast()
    bed.protects_drives = True
    protected = {case: _run_case(bed, case, runs) for case in _prepare_cases(bed, "protect")}
    assert not _has_crashed(bed), f"the kernel crashed in mode protect. Its kernel says\n{bed.guest.dmesg()[-6000:]}"
    alone = _describe_linux_alone(bed, runs)
    for setting, results in (("default", by_default), ("override `drive`", protected)):
        for case, outcomes in results.items():
            kept = all(outcome.intact for run in outcomes for outcome in run.values())
            yield Row(
                f"{case.name} ({setting})",
                alone.get(case, "not run after the crash"),
                _describe(outcomes),
                "all kept",
                kept,
            )


def check_lockdown(bed: RecoveryBed, runs: int = 1) -> Iterator[Row]:
    """Run `check_recovery` under kernel lockdown, which stays on afterwards."""
    bed.stop_holdfast()
    bed.guest.lock_down()
    for row in check_recovery(bed, runs):
        yield row._replace(check=f"under lockdown: {row.check}")


def check_removal(bed: RecoveryBed, runs: int = 9) -> Iterator[Row]:
    """Measure the time from a pull until the card leaves sysfs."""

    def measure(name: str) -> list[float]:
        return [removal.measure(bed, removal.CASES[name])[0] for _ in range(runs)]

    bed.prepare_holdfast()
    _select_platform(bed, Platform.NATIVE)
    bed.configure(pciehp_waits=True)
    switch_mode(bed, LINUX)
    alone = {name: measure(name) for name in _REMOVALS}
    switch_mode(bed, "protect")
    for name, card in _REMOVALS.items():
        margin_s = _LONG_CONTAINMENT_MARGIN_S if removal.CASES[name].during_recovery else _REMOVAL_MARGIN_S
        yield compare_times(f"removal of a pulled {card}", alone[name], measure(name), margin_s)


def check_contained_pull(bed: RecoveryBed, runs: int = 3) -> Iterator[Row]:
    """Measure the same for a card that is pulled one second into a containment, from a slot without presence pins."""

    def measure(contained_s: float) -> list[float]:
        with bed.ltssm_presence(contained_s=contained_s):
            return [removal.measure(bed, removal.CASES["dpc-pull"])[0] for _ in range(runs)]

    bed.prepare_holdfast()
    _select_platform(bed, Platform.NATIVE)
    bed.configure(pciehp_waits=True)
    switch_mode(bed, LINUX)
    alone = {contained_s: measure(contained_s) for contained_s in _CONTAINED_PULL_MARGINS_S}
    switch_mode(bed, "protect")
    for contained_s, margin_s in _CONTAINED_PULL_MARGINS_S.items():
        check = f"removal of a card pulled during a containment of {contained_s} s, without presence pins"
        yield compare_times(check, alone[contained_s], measure(contained_s), margin_s)


def _prepare_cases(bed: RecoveryBed, mode: str) -> Iterator[_Case]:
    """Yield each case once the bed has its platform and runs in `mode`."""
    for platform, cases in _CASES.items():
        _select_platform(bed, platform)
        switch_mode(bed, mode)
        yield from cases


def _describe_linux_alone(bed: RecoveryBed, runs: int) -> dict[_Case, str]:
    """Run the cases without Holdfast, up to the first one that crashes the kernel."""
    results = {}
    for case in _prepare_cases(bed, LINUX):
        results[case] = _describe(_run_case(bed, case, runs))
        bed.wait_for_recoveries()  # a recovery can outlast the removal of its card
        if _has_crashed(bed):
            results[case] += "; the kernel crashed"
            break
    return results


def _has_crashed(bed: RecoveryBed) -> bool:
    return bool(int(bed.guest.run("cat /proc/sys/kernel/tainted")) & _TAINT_DIE)


def _select_platform(bed: RecoveryBed, platform: Platform) -> None:
    if bed.platform is not platform:
        bed.stop_holdfast()
        bed.set_platform(platform)


def _run_case(bed: RecoveryBed, case: _Case, runs: int) -> list[dict[Card, Outcome]]:
    bed.configure(pciehp_waits=case.pciehp_waits)
    return [bed.run_fault(case.fault) for _ in range(runs)]


def _describe(runs: Sequence[dict[Card, Outcome]]) -> str:
    outcomes = {card: [run[card] for run in runs] for card in Card}
    lost = [f"{card}: {summarize(items)}" for card, items in outcomes.items() if not all(i.intact for i in items)]
    total = len(runs) * len(Card)
    kept = sum(outcome.intact for items in outcomes.values() for outcome in items)
    return "; ".join([f"kept {kept}/{total}", *lost])
