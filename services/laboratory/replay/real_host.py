"""Determine which modes would give the result of a replay on a real host. No I/O.

In a replay Holdfast runs the recovery, and calls the error callbacks of simulated drivers. In mode protect the kernel
does both, and Holdfast only defers hotplug and runs the second stage (docs/protect.md). So that mode is credited only
if hotplug, or a missing callback, is all that the log shows to have been in the way.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from holdfast.services.laboratory.stack.device_results import DeviceResult
from holdfast.shared.handover.protect_risks import DRIVERS_BY_KERNEL_CALL, KernelCall, RiskKind
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import ContainmentEntered, Event, RecoveryClosed, RecoveryVote
from holdfast.shared.protocol.fabric import Mode, Verdict
from holdfast.shared.protocol.requests import Cause

from .steps import SURPRISE_DOWN_NAME

_CAUSES_WITH_RESET: Final = frozenset({Cause.DPC, Cause.EDR, Cause.AER_FATAL})
_ERROR_CAUSES: Final = _CAUSES_WITH_RESET | {Cause.AER_NONFATAL}
_FAILED_VERDICTS: Final = frozenset({Verdict.FAILED, Verdict.QUARANTINED})
_REMOVED_RESULTS: Final = frozenset({DeviceResult.LOST, DeviceResult.REMOVED})
_KERNEL_MODES: Final = (Mode.OBSERVE, Mode.GUARD, Mode.PROTECT)
_STORAGE_DRIVERS: Final = frozenset({"ahci", "megaraid_sas", "mpi3mr", "mpt3sas", "nvme", "smartpqi"})
_SIMULATOR_ONLY_TEXT: Final = "only the simulator gives this result"


class LoggedOutcome(msgspec.Struct, frozen=True):
    """The logged events of one device. `reset_failed`: the kernel's reset failed before hotplug interfered."""

    result: DeviceResult = DeviceResult.UNKNOWN
    lacks_callbacks: bool = False
    reset_failed: bool = False
    was_reset_on_purpose: bool = False


class RealHostResult(msgspec.Struct, frozen=True):
    """The modes that would give one device's result on a real host; none if that is not known of any."""

    function: Address
    modes: tuple[Mode, ...]
    explanation: str = msgspec.field(name="why")


class _SurvivorConditions(msgspec.Struct, frozen=True):
    """The circumstances of a device that the replay has kept or rebound."""

    logged: LoggedOutcome
    is_rebound: bool
    was_recovered: bool
    was_reset: bool
    driver: str | None
    sibling_blocks_recovery: bool
    is_contained_surprise_down: bool


def predict_real_host_results(
    results: Mapping[Address, DeviceResult], events: Sequence[Event], logged: Mapping[Address, LoggedOutcome]
) -> tuple[RealHostResult, ...]:
    """Classify the result of each device by the recoveries that it took part in, and by its outcome in the log."""
    return tuple(
        RealHostResult(function, *_classify_result(result, _read_conditions(function, result, events, logged)))
        for function, result in results.items()
    )


def _classify_result(result: DeviceResult, conditions: _SurvivorConditions) -> tuple[tuple[Mode, ...], str]:
    match result:
        case DeviceResult.KEPT | DeviceResult.REBOUND:
            return _classify_survivor(conditions)
        case DeviceResult.QUARANTINED:
            why = "in mode protect the kernel recovers the port, and does not quarantine it."
            return (), f"{_SIMULATOR_ONLY_TEXT}: {why}"
        case DeviceResult.FAILED | DeviceResult.UNKNOWN:
            return (), f"{_SIMULATOR_ONLY_TEXT}: on a real host the outcome depends on the kernel and the driver."
        case _ if conditions.logged.was_reset_on_purpose:
            return (), "no mode keeps a card that does not come back from its reset."
        case _:
            return tuple(Mode), "any mode gives this result: it is ordinary hotplug, which pciehp handles too."


def _classify_survivor(device: _SurvivorConditions) -> tuple[tuple[Mode, ...], str]:
    """Return the modes and the reason of the first rule that applies."""
    logged = device.logged
    rules: tuple[tuple[bool, tuple[Mode, ...], str], ...] = (
        (not device.was_recovered and logged.was_reset_on_purpose, (Mode.GUARD, Mode.PROTECT, Mode.OWN),
            ("modes guard, protect and own give this result if the reset is done with `holdfast reset`, or its tool "
            "runs under `holdfast hold`.")),
        (not device.was_recovered and logged.result in _REMOVED_RESULTS, (Mode.OWN,),
            ("only mode own gives this result. The kernel ran no recovery, so in mode protect the card has lost its "
            "configuration, and pciehp removes it and adds it again.")),
        (not device.was_recovered and logged.result is DeviceResult.FAILED, (),
            f"{_SIMULATOR_ONLY_TEXT}: the simulated device needed no recovery, but the real one has failed."),
        (not device.was_recovered, tuple(Mode),
            "any mode gives this result: the device needed no recovery, and the log shows no removal."),
        (logged.result is DeviceResult.KEPT, _KERNEL_MODES,
            "Linux alone gives this result too: the log shows that the device survived."),
        (device.is_contained_surprise_down, (),
            (f"{_SIMULATOR_ONLY_TEXT}: since Linux 6.9 the kernel runs no recovery if Surprise Down has triggered DPC "
            "in a hotplug slot, so in mode protect the card is removed and added again.")),
        (logged.reset_failed, (),
            (f"{_SIMULATOR_ONLY_TEXT}: the kernel's reset failed in the log. Mode protect defers hotplug, but relies "
            "on the same reset.")),
        (logged.lacks_callbacks and not device.was_reset and not device.is_rebound, tuple(Mode),
            ("no mode changes its outcome. It has no error callbacks, and after a non-fatal error both Linux and "
            "Holdfast leave it and its driver as they are.")),
        (logged.lacks_callbacks and not device.was_reset, (Mode.OWN,),
            ("mode own resets it and rebinds its driver only if another driver below the port requests a reset, as in "
            "this replay. After a non-fatal error mode protect resets nothing.")),
        (logged.lacks_callbacks and device.is_rebound, (Mode.PROTECT, Mode.OWN),
            ("it has no error callbacks, so the kernel's recovery fails. Mode own resets it and rebinds its driver; "
            "the second stage of mode protect also enumerates it again.")),
        (logged.lacks_callbacks, (Mode.OWN,),
            ("it has no driver, so the kernel's recovery fails. Mode own keeps it; the second stage of mode protect "
            "enumerates it again.")),
        (device.sibling_blocks_recovery, (),
            (f"{_SIMULATOR_ONLY_TEXT}: the kernel fails the whole recovery if one function below the port cannot "
            "recover.")),
        (logged.result is DeviceResult.FAILED, (),
            (f"{_SIMULATOR_ONLY_TEXT}: the kernel's recovery failed although hotplug removed nothing, and mode "
            "protect runs the same recovery.")),
        (device.driver is None, (),
            ("the log does not name its driver. If that has error callbacks, mode protect keeps the device; "
            "otherwise the kernel's recovery fails.")),
        (not device.was_reset, _KERNEL_MODES,
            "Linux alone gives this result too: the kernel recovers from a non-fatal error without a link reset."),
        (device.driver in DRIVERS_BY_KERNEL_CALL[KernelCall.RESET_BUS], (Mode.PROTECT,),
            (f"mode protect gives this result if you add PORT={RiskKind.DRIVER_RESETS} to HOLDFAST_OVERRIDE. Otherwise "
            f"it leaves the slot to pciehp, because {device.driver} can reset its own card just as pciehp is unbound, "
            "which can crash the kernel. `make demo-guest` shows such a recovery on a real kernel in QEMU.")),
        (device.driver in _STORAGE_DRIVERS, (Mode.PROTECT,),
            (f"mode protect gives this result if you add PORT={RiskKind.DRIVE} to HOLDFAST_OVERRIDE. Otherwise it "
            "leaves the slot of a drive to pciehp, which may remove the drive.")),
        (True, (Mode.PROTECT,),
            ("mode protect gives this result: the kernel calls the driver's error callbacks, and Holdfast defers "
            "hotplug. Without it, pciehp may remove the card. `make demo-guest` shows this on a real kernel in QEMU.")),
    )  # fmt: skip
    return next((modes, why) for applies, modes, why in rules if applies)


def _read_conditions(
    function: Address, result: DeviceResult, events: Sequence[Event], logged: Mapping[Address, LoggedOutcome]
) -> _SurvivorConditions:
    recoveries = [
        (event, closed.verdicts)
        for event in events
        if event.cause in _ERROR_CAUSES and (closed := event.read(RecoveryClosed)) and str(function) in closed.verdicts
    ]
    verdicts = [item for _, by_function in recoveries for item in by_function.items()]
    without_callbacks = {str(other) for other, outcome in logged.items() if outcome.lacks_callbacks}
    ports = {event.port for event, _ in recoveries}
    return _SurvivorConditions(
        logged=logged.get(function, LoggedOutcome()),
        is_rebound=result is DeviceResult.REBOUND,
        was_recovered=bool(recoveries),
        was_reset=any(event.cause in _CAUSES_WITH_RESET for event, _ in recoveries),
        driver=_find_driver(function, events),
        sibling_blocks_recovery=any(
            verdict in _FAILED_VERDICTS or name in without_callbacks for name, verdict in verdicts
        ),
        is_contained_surprise_down=any(_is_contained_surprise_down(event) for event in events if event.port in ports),
    )


def _find_driver(function: Address, events: Sequence[Event]) -> str | None:
    votes = (event.read(RecoveryVote) for event in events)
    return next((vote.driver for vote in votes if vote is not None and vote.function == function and vote.driver), None)


def _is_contained_surprise_down(event: Event) -> bool:
    entered = event.read(ContainmentEntered)
    return entered is not None and any(SURPRISE_DOWN_NAME in error.names for error in entered.errors)
