"""Find the devices that the kernel has lost, from its log. A device stays lost until it is back or the host reboots.

The ring buffer forgets, so this host's losses are also kept in a file, with the boot id. The journal covers a loss that
left the ring buffer before any check saw it.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from shlex import quote
from typing import IO, TYPE_CHECKING, Final

import msgspec

from holdfast.services.console.offline.source import FIRST_KERNEL_MESSAGE, read_boot_log
from holdfast.services.console.offline.sysfs import read_function
from holdfast.shared.evaluator.devices import RESET_ADVICE
from holdfast.shared.evaluator.findings import AuditFinding, FindingSeverity, make_unknown
from holdfast.shared.evaluator.image import DumpError, HostDump
from holdfast.shared.evaluator.views import FunctionViews
from holdfast.shared.failures import Failure, UsageError
from holdfast.shared.linux import HostUnreadableError, parse_address_or_none
from holdfast.shared.pcie import Address, Function, parse_function
from holdfast.shared.terminal.output import open_input_file

from .acknowledgements import Occurrence
from .failed_starts import Binding, describe_failed_probe, rate_failed_probe, read_binding
from .state_files import load_list, read_boot_id, save_list

if TYPE_CHECKING:
    from holdfast.shared.diagnosis import Diagnosis, FailedProbe, FunctionStatus, Incident
    from holdfast.shared.kernel_log import KernelLog

LOST_CHECK: Final = "lost"
_LOSSES_FILE: Final = ("lost.json", "losses")
_LOST_ADVICE: Final = "see `holdfast explain`{}; if the device works, or is not needed: holdfast check --acknowledge {}"
_RUN_DIRECTORY: Final = "/run/holdfast"  # the default of the setting, whose module is slow to load
_TRANSIENT_EXPIRY_S: Final = 3600.0  # a function that still hangs makes its driver log the timeout again much sooner
UPTIME_FILE: Final = Path("/proc/uptime")
_FAILED_PROBE_KINDS: Final = frozenset({"driver_did_not_start", "unrecognised_error"})
_NO_RESOURCES_KIND: Final = "hot_added_without_room"  # that does not stop a function which works
_NO_LINK_KINDS: Final = frozenset({"link_does_not_train", "link_of_host_down", "stuck_at_the_lowest_speed"})
_CORRECTABLE_KINDS: Final = frozenset(
    {"link_errors_corrected", "advisory_nonfatal", "corrected_internal", "firmware_reported_corrected"}
)
_WHOLE_LOG: Final = "kernel log"  # stands for the function if the log names none

LogHandler = Callable[["KernelLog"], object]
BindingReader = Callable[[str], Binding]


class LostFunction(msgspec.Struct, frozen=True):
    """A function that the log last shows in trouble. A port stands for the devices below it."""

    function: str
    description: str
    severity: FindingSeverity
    is_back_if_listed: bool  # only after a removal: the kernel also lists a function that has failed in place
    inode: int | None = None  # of its sysfs directory, which changes when it is enumerated again
    is_back_if_bound: bool = False  # only a probe failed, and a later one may succeed without a message
    is_lost_if_absent: bool = False  # the log ends after a PCIe error, and the absence of the function is its result
    logged_at: float | None = None  # its last sign of trouble, on the log's clock
    is_transient: bool = False  # only timeouts, which most functions survive without another message
    events_text: str | None = None  # `description` without the final state; None up to release 0.5.0


def find_lost_devices(
    log: Path | None, dump: HostDump, views: FunctionViews, tree: Path | None, on_log: LogHandler
) -> tuple[tuple[Occurrence, ...], tuple[AuditFinding, ...]]:
    """Return each device that is still lost, and a finding if this host's log cannot be read.

    Without `log`, read this host's log and saved losses. `on_log` gets the parsed log, because standard input can be
    read only once. Raises Failure if `log` cannot be read.
    """
    unread: tuple[AuditFinding, ...] = ()
    binding_of = partial(read_binding, dump=dump, views=views, tree=tree)
    if log is not None:
        with open_input_file(log) as (name, stream):
            latest = _read_losses(stream, name, on_log, binding_of)
        saved: tuple[LostFunction, ...] = ()
    else:
        saved = load_list(*_LOSSES_FILE, LostFunction)
        try:
            latest = _read_host_losses(saved, tree, on_log, binding_of)
        except Failure as failure:
            latest, unread = {}, (make_unknown(_WHOLE_LOG, "log", f"not read ({failure})", "run as root"),)
    logged = (msgspec.structs.replace(loss, inode=_read_inode(tree, loss)) for loss in latest.values() if loss)
    candidates = (*(loss for loss in saved if loss.function not in latest), *logged)
    if log is None:
        restarts, uptime_s = _read_restarts(), _read_uptime()
        candidates = tuple(_expire(loss, uptime_s) for loss in candidates if not _was_restarted(loss, restarts, views))
    losses = tuple(_select_still_lost(candidates, dump, views, tree))
    if log is None and losses != saved:
        with contextlib.suppress(OSError):  # on a read-only mount the journal is the only record
            save_list(*_LOSSES_FILE, losses)
    return tuple(map(_make_occurrence, losses)), unread


def _make_occurrence(loss: LostFunction) -> Occurrence:
    reset = "" if loss.function == _WHOLE_LOG else f", then {RESET_ADVICE.format(quote(loss.function))}"
    advice = _LOST_ADVICE.format(reset, loss.function)
    finding = AuditFinding(loss.function, LOST_CHECK, loss.severity, loss.description, advice)
    return Occurrence(finding, loss.description if loss.logged_at is None else f"{loss.logged_at:.6f}")


def _expire(loss: LostFunction, now_s: float | None) -> LostFunction:
    """Make a warning of timeouts that have not recurred. The log still does not show that the function works."""
    if not loss.is_transient or loss.logged_at is None or now_s is None or now_s - loss.logged_at < _TRANSIENT_EXPIRY_S:
        return loss
    from holdfast.shared.protocol.earlier_releases import find_events_of_loss  # noqa: PLC0415 - slow to load

    events_text = find_events_of_loss(loss.description, loss.events_text)
    description = f"{events_text}; no further error for over an hour"
    return msgspec.structs.replace(loss, severity=FindingSeverity.WARNING, description=description, is_transient=False)


def _read_uptime() -> float | None:
    try:
        return float(UPTIME_FILE.read_text().partition(" ")[0])
    except (OSError, ValueError):
        return None


def _read_restarts() -> dict[Address, float]:
    """Return the functions whose driver the kernel service has started again in this boot, with the log's time then."""
    restarts = {}
    with contextlib.suppress(OSError):
        for file in Path(os.environ.get("HOLDFAST_RUN_DIR", _RUN_DIRECTORY)).glob("restarted-*.json"):
            with contextlib.suppress(OSError, ValueError):
                boot_id, logged_at = msgspec.json.decode(file.read_bytes(), type=tuple[str, float])
                if boot_id == read_boot_id().strip():
                    restarts[Address.parse(file.stem.partition("-")[2])] = logged_at
    return restarts


def _was_restarted(loss: LostFunction, restarts: Mapping[Address, float], views: FunctionViews) -> bool:
    """Return whether a driver has started a function, or one below a port, since its last sign of trouble."""
    address = parse_address_or_none(loss.function)
    if address is None or loss.logged_at is None or loss.is_back_if_listed:
        return False
    port = views[address].function if address in views and views[address].function.kind.is_bridge else None
    return any(
        restarted_at >= loss.logged_at and (function == address or (port is not None and port.routes_to(function)))
        for function, restarted_at in restarts.items()
    )


def _select_still_lost(
    losses: tuple[LostFunction, ...], dump: HostDump, views: FunctionViews, tree: Path | None
) -> Iterator[LostFunction]:
    """Yield the losses that the host does not refute. One that it has no port or bus for is unknown."""
    if not losses:
        return
    listed = {*map(Address.parse, dump.functions)}
    buses = {(address.domain, address.bus) for address in listed}
    by_address = {address: loss for loss in losses if (address := parse_address_or_none(loss.function))}
    yield from _losses_without_address(losses)
    absent = by_address.keys() - listed
    # A port suspends once it is empty. Waking it is the only way to learn which buses it leads to.
    asleep = (name for name in dump.suspended if absent or Address.parse(name) in by_address)
    bridges = _find_bridges(views, asleep, tree)
    for address, loss in by_address.items():
        if address in absent:
            yield _rate_absence(address, loss, buses, bridges.values())
            continue
        port = bridges.get(address)
        if port is not None and any(map(port.routes_to, absent)):
            continue  # the absent function is reported instead
        if port is not None and loss.is_back_if_listed:
            if port.is_port and (address.domain, port.secondary_bus) not in buses:
                yield loss
        elif _is_still_failed(loss, read_binding(loss.function, dump, views, tree), tree):
            yield loss


def _rate_absence(
    address: Address, loss: LostFunction, buses: set[tuple[int, int]], bridges: Iterable[Function]
) -> LostFunction:
    """Return the loss of a function that is not listed. Without a bus or a port for it, it may be another host's."""
    has_place = (address.domain, address.bus) in buses or any(port.routes_to(address) for port in bridges)
    severity = FindingSeverity.ERROR if loss.is_lost_if_absent else loss.severity
    return msgspec.structs.replace(loss, severity=severity if has_place else FindingSeverity.UNKNOWN)


def _is_still_failed(loss: LostFunction, binding: Binding, tree: Path | None) -> bool:
    """Return whether a function that the kernel lists is the one that has failed, and has not been probed since."""
    if loss.is_back_if_listed or (loss.is_back_if_bound and binding.driver is not None):
        return False
    return loss.inode == _read_inode(tree, loss)


def _losses_without_address(losses: Iterable[LostFunction]) -> Iterator[LostFunction]:
    """Yield as unknown the failures of devices that the log names only as their driver does. A warning stays one."""
    for loss in losses:
        if not loss.is_back_if_listed and not parse_address_or_none(loss.function):
            is_error = loss.severity is FindingSeverity.ERROR
            yield msgspec.structs.replace(loss, severity=FindingSeverity.UNKNOWN) if is_error else loss


def _find_bridges(views: FunctionViews, suspended: Iterable[str], tree: Path | None) -> dict[Address, Function]:
    """Return the bridges that were read, and those among `suspended`, which this wakes."""
    functions = (*(view.function for view in views.values()), *_read_suspended_bridges(suspended, tree))
    return {function.address: function for function in functions if function.kind.is_bridge}


def _read_suspended_bridges(names: Iterable[str], tree: Path | None) -> Iterator[Function]:
    for directory in () if tree is None else (tree / name for name in names):
        if (directory / "class").exists() and not (directory / "pci_bus").exists():
            continue  # an endpoint, which may take seconds to wake
        with contextlib.suppress(DumpError, HostUnreadableError):
            image = read_function(directory)
            if (function := parse_function(image.address, image.padded_config, None)) is not None:
                yield function


def _read_inode(tree: Path | None, loss: LostFunction) -> int | None:
    try:
        return None if tree is None else (tree / loss.function).stat().st_ino
    except OSError:
        return None


# --- The kernel's log ---


def _read_host_losses(
    saved: Iterable[LostFunction], tree: Path | None, on_log: LogHandler, binding_of: BindingReader
) -> dict[str, LostFunction | None]:
    """Return the losses in this host's log, without the functions about which `saved` knows more. Raises Failure."""
    content = read_boot_log()
    stream = io.BytesIO(content)
    latest = _read_losses(stream, "this boot", on_log, binding_of, is_one_boot=True) if content.strip() else {}
    # This host has survived what the log attributes to no device, and only a reboot could clear that.
    latest.pop(_WHOLE_LOG, None)
    if FIRST_KERNEL_MESSAGE in content:
        return latest
    for loss in saved:
        logged = latest.pop(loss.function, None) if _is_understated(loss, latest) else None
        if logged is not None and (logged.logged_at or 0.0) > (loss.logged_at or 0.0):  # a new occurrence
            is_same = loss.inode == _read_inode(tree, loss) and not _was_restarted(loss, _read_restarts(), {})
            latest[loss.function] = msgspec.structs.replace(loss, logged_at=logged.logged_at) if is_same else logged
    return latest


def _is_understated(saved: LostFunction, latest: Mapping[str, LostFunction | None]) -> bool:
    """Return whether a wrapped log may have only the end of a loss, which reads like an ordinary removal."""
    if (logged := latest.get(saved.function)) is None:
        return saved.is_back_if_listed  # sysfs shows its return
    return saved.severity is FindingSeverity.ERROR and logged.severity is not FindingSeverity.ERROR


def _read_losses(
    stream: IO[bytes], name: str, on_log: LogHandler, binding_of: BindingReader, *, is_one_boot: bool = False
) -> dict[str, LostFunction | None]:
    """Return the loss of each function that the log shows in trouble; None if it ended otherwise. Raises Failure.

    `is_one_boot`: it is this host's log of the current boot, even if a step of its clock looks like a restart.
    """
    from holdfast.shared.diagnosis import classify_line, diagnose, find_failed_probes  # noqa: PLC0415 - slow to load
    from holdfast.shared.kernel_log import LogError, read_logs  # noqa: PLC0415

    losses: dict[str, LostFunction | None] = {}
    try:
        for log in read_logs(stream, name, classify_line):
            on_log(log)
            diagnosis = diagnose(log, may_be_excerpt=not is_one_boot, needs_silence=True)
            probes = {str(function): probe for function, probe in find_failed_probes(log).items()}
            first_boot = 0 if is_one_boot else _find_last_restart(log)
            for function, loss in _list_final_states(diagnosis, first_boot, probes, binding_of):
                losses[function] = loss and _expire(loss, log.boots[-1].last_timestamp)
            for function, probe in probes.items():
                if loss := _add_failed_probe(losses.get(function), probe, binding_of(function)):
                    losses[function] = loss
    except LogError as error:
        raise UsageError(str(error)) from error
    return losses


def _add_failed_probe(known: LostFunction | None, probe: FailedProbe, binding: Binding) -> LostFunction | None:
    """Return the loss of a function whose last probe ended with an error, unless `known` is at least as severe."""
    severity = rate_failed_probe(probe, binding)
    if severity is None or (
        known is not None and (severity is not FindingSeverity.ERROR or known.severity is severity)
    ):
        return known
    text = describe_failed_probe(probe, binding)
    return LostFunction(str(probe.function), text, severity, False, is_back_if_bound=True, logged_at=probe.event.at)


def _find_last_restart(log: KernelLog) -> int:
    """Return the last boot whose start is logged. Pasted pieces of one boot may look like several."""
    return max((boot.index for boot in log.boots if boot.has_boot_banner), default=0)


def _list_failed_probes(incidents: Iterable[Incident]) -> set[str]:
    """Return the devices whose only findings are a failed probe and the errors that the driver logged with it."""
    kinds_by_device: dict[str, set[str]] = {}
    for incident in incidents:
        for device in incident.devices:
            kinds_by_device.setdefault(device, set()).update(finding.kind for finding in incident.findings)
    return {
        device
        for device, kinds in kinds_by_device.items()
        if "driver_did_not_start" in kinds and kinds <= _FAILED_PROBE_KINDS
    }


def _list_final_states(
    diagnosis: Diagnosis, first_boot: int, probes: Mapping[str, FailedProbe], binding_of: BindingReader
) -> Iterator[tuple[str, LostFunction | None]]:
    """Yield each function that had an outage since `first_boot`, with its loss unless it ended well."""
    from holdfast.shared.diagnosis import Certainty  # noqa: PLC0415 - as above
    from holdfast.shared.kernel_log import has_pager_cuts  # noqa: PLC0415 - as above

    if diagnosis.is_register_dump:
        raise UsageError(f"{diagnosis.log}: not a kernel log; pass lspci output with --lspci")
    recent = [incident for incident in diagnosis.incidents if incident.boot >= first_boot]
    incidents = {device: incident for incident in reversed(recent) for device in incident.devices}  # the worst of each
    failed_probes = _list_failed_probes(recent)
    stated_probes = {name for name, probe in probes.items() if probe.certainty is Certainty.CERTAIN}
    current = [status for status in diagnosis.functions if status.boot >= first_boot]
    for status in sorted(current, key=lambda status: status.boot):
        is_probe = status.name in failed_probes or (status.never_started and status.name in stated_probes)
        yield status.name, _make_loss(status, incidents.get(status.name), binding_of, is_back_if_bound=is_probe)
    if has_pager_cuts(diagnosis.skipped_lines):
        yield _WHOLE_LOG, LostFunction(_WHOLE_LOG, "a pager has cut some of its lines", FindingSeverity.UNKNOWN, False)
    # A crash, an NMI or a driver's message may name no function.
    names = {status.name for status in current}
    for incident in recent:
        if names.isdisjoint(incident.devices) and _may_have_lost_a_function(incident):
            yield _WHOLE_LOG, LostFunction(_WHOLE_LOG, incident.summary, FindingSeverity.UNKNOWN, False)
            return


def _make_loss(
    status: FunctionStatus, incident: Incident | None, binding_of: BindingReader, *, is_back_if_bound: bool
) -> LostFunction | None:
    """Return the loss that the final state of a function amounts to, or None if it is no problem."""
    if status.never_started:
        severity = _rate_failed_start(status, binding_of(status.name))
    else:
        severity = _choose_severity(status, incident)
    if severity is None:
        return None
    text = "; ".join(filter(None, (status.events_text, status.state_text)))
    is_lost = not status.never_started and (status.was_removed or severity is FindingSeverity.ERROR)
    prefix = "lost, " if is_lost else ""
    return LostFunction(
        status.name,
        prefix + text,
        severity,
        status.was_removed,
        is_back_if_bound=is_back_if_bound,
        is_lost_if_absent=severity is FindingSeverity.UNKNOWN and _has_known_failure(incident),
        logged_at=status.last_trouble_at,
        is_transient=status.is_transient,
        events_text=prefix + status.events_text,
    )


def _rate_failed_start(status: FunctionStatus, binding: Binding) -> FindingSeverity | None:
    """Return the severity of a function that has never worked in this boot. Many hosts have one that no job needs."""
    from holdfast.shared.diagnosis import PASSTHROUGH_DRIVERS, FunctionState  # noqa: PLC0415 - as above

    if binding.driver in PASSTHROUGH_DRIVERS:
        return None
    has_failed = status.state is FunctionState.FAILED and status.driver not in PASSTHROUGH_DRIVERS
    return FindingSeverity.ERROR if has_failed and binding.is_essential else FindingSeverity.WARNING


def _choose_severity(status: FunctionStatus, incident: Incident | None) -> FindingSeverity | None:
    """Return the severity of a function's final state, or None if it is no problem."""
    from holdfast.shared.diagnosis import FunctionState, IncidentOutcome  # noqa: PLC0415 - as above

    # A reset may not cure a failure, so the function counts as dead until a line shows that it works.
    if status.is_resetting or status.state in {FunctionState.FAILED, FunctionState.HUNG}:
        return FindingSeverity.ERROR
    if status.was_removed:
        outcome = IncidentOutcome.FAILED if incident is None else incident.outcome
        # A removal without an error may be an operator's, so it does not take a node out of service.
        severities = {IncidentOutcome.HARMLESS: None, IncidentOutcome.FAILED: FindingSeverity.WARNING}
        return severities.get(outcome, FindingSeverity.ERROR)
    if status.state is FunctionState.UNKNOWN and not (incident and _may_be_empty_slot(incident)):
        return FindingSeverity.UNKNOWN
    # Correctable errors add up in any long uptime, so only a storm of them counts.
    is_occasional = incident is not None and all(finding.kind in _CORRECTABLE_KINDS for finding in incident.findings)
    return FindingSeverity.WARNING if status.state is FunctionState.DEGRADED and not is_occasional else None


def _has_known_failure(incident: Incident | None) -> bool:
    from holdfast.shared.diagnosis import IncidentOutcome  # noqa: PLC0415 - as above

    return incident is None or (
        incident.outcome is not IncidentOutcome.HARMLESS
        and any(finding.kind != "unrecognised_error" for finding in incident.findings)
    )


def _may_have_lost_a_function(incident: Incident) -> bool:
    from holdfast.shared.diagnosis import FunctionState  # noqa: PLC0415 - as above

    is_open = incident.state not in {FunctionState.WORKING, FunctionState.RECOVERED}
    lacks_resources = {finding.kind for finding in incident.findings} == {_NO_RESOURCES_KIND}
    return is_open and not (lacks_resources or _may_be_empty_slot(incident))


def _may_be_empty_slot(incident: Incident) -> bool:
    from holdfast.shared.diagnosis import IncidentOutcome  # noqa: PLC0415 - as above

    return incident.outcome is IncidentOutcome.HARMLESS and any(
        finding.kind in _NO_LINK_KINDS for finding in incident.findings
    )
