"""Give each fault one remedy, at the highest device that has failed. No I/O.

The findings below one working port are about one card, which may be a switch. The worst of them gets the remedy from
`remedy_table`, and the others refer to it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from shlex import quote
from typing import Final

import msgspec
from msgspec.structs import replace

from holdfast.shared.health import Health
from holdfast.shared.health.device_state import is_passthrough_driver, starts_on_open
from holdfast.shared.pcie import Address, AddressError, Function, Identity
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.card_switch import find_card_switch
from holdfast.shared.pcie.peers import find_link_to_lost, find_peer_link

from .findings import AuditFinding
from .losses import WHOLE_LOG
from .observation import HostObservation, RepairHistory
from .order import rank_finding
from .remedy_table import Fault, FaultCause, choose_remedy

_CAUSE_BY_CHECK: Final = {
    **dict.fromkeys(
        ("unanswered", "no_device", "no_link", "not_enumerated", "lost", "still_failed"), FaultCause.SILENT
    ),
    **dict.fromkeys(("driver_failed", "driver_stopped", "not_started", "unconfigured"), FaultCause.DRIVER),
    **dict.fromkeys(("device_starting", "recovery_result_unknown"), FaultCause.DOUBTED),
    **dict.fromkeys(("slower", "narrower"), FaultCause.SLOW_LINK),
    "bar_unassigned": FaultCause.NO_ADDRESS_SPACE,
    "driver_blocked": FaultCause.BLOCKED,
}
# For an operator who knows that nothing needs a repair.
_ACKNOWLEDGE: Final = "if it works, or is not needed: holdfast check --acknowledge {function}"
_ALTERNATIVE_BY_CHECK: Final = {
    "no_device": "if the slot is meant to be unused: `{power_off}`",
    "recovery_result_unknown": "if it does, delete unknown-drivers.json in HOLDFAST_RUN_DIR (/run/holdfast)",
    "lost": f"`holdfast explain` has the details; {_ACKNOWLEDGE}",
    "not_started": f"`holdfast explain` has the details; {_ACKNOWLEDGE}",
    "still_failed": _ACKNOWLEDGE,
}
_GPU_NOTE: Final = "a GPU that is powered down to save energy looks the same"


def advise(findings: Iterable[AuditFinding], observation: HostObservation) -> tuple[AuditFinding, ...]:
    """Return the findings with their remedies. It may be called again when more is known."""
    findings = tuple(findings)
    advised = dict[AuditFinding, AuditFinding]()
    for place, group in group_by_card(findings, observation).items():
        lead = group[0]
        port = observation.functions.get(place) if isinstance(place, Address) else None
        fault = _describe_fault(group, port if port is not None and port.is_port else None, observation)
        fault = _add_history(fault, observation.histories.get(place, RepairHistory()))
        above = fault.switch and observation.histories.get(fault.switch.port_above.address)
        if above and above.failed_escalation:
            fault = replace(fault, tried=above.failed_escalation, switch=None)
        if fault.cause is FaultCause.SLOW_LINK and not (observation.ports or fault.peer_link):
            continue  # a dump may be that of a host without Holdfast, so the advice of its rule stays
        remedy = choose_remedy(fault, observation.remedy_target)
        advice = "; ".join(filter(None, (str(remedy), _choose_note(lead, fault, observation))))
        silent = {item.function for item in group if item.check == "unanswered"}
        for other in (*group[1:], *(item for item in findings if item.check == "frozen" and item.function in silent)):
            see = f"see its finding {lead.check}" if other.function == lead.function else f"see {lead.function}"
            advised[other] = replace(other, advice=see, remedy=msgspec.UNSET, part_of=lead.function)
        advised[lead] = replace(lead, advice=advice, remedy=remedy, part_of=msgspec.UNSET)
    return tuple(advised.get(finding, finding) for finding in findings)


def group_by_card(
    findings: Iterable[AuditFinding], observation: HostObservation
) -> Mapping[Address | str, Sequence[AuditFinding]]:
    """Return the findings that have a remedy, the worst first: by their nearest working port, or else by function."""
    groups = defaultdict[Address | str, list[AuditFinding]](list)
    for finding in sorted(filter(_has_remedy, findings), key=lambda item: (rank_finding(item), item.function)):
        try:
            groups[_find_working_port(Address.parse(finding.function), observation)].append(finding)
        except AddressError:  # a log may have only the driver's name for it
            groups[finding.function].append(finding)
    return groups


def find_failed_switches(findings: Iterable[AuditFinding], observation: HostObservation) -> dict[Address, str]:
    """Map each function that has failed with a switch to the address of that switch, or of the port that lost it."""
    switches: dict[Address, str] = {}
    for place, group in group_by_card(findings, observation).items():
        port = observation.functions.get(place) if isinstance(place, Address) else None
        if port and port.is_port and group[0].health is Health.FAILED:
            fault = _describe_fault(group, port, observation)
            if fault.is_switch:
                below = filter(port.routes_to, (*observation.functions, *observation.devices))
                switches |= dict.fromkeys((port.address, *below), fault.device)
    return switches


def _has_remedy(finding: AuditFinding) -> bool:
    is_one_register = (finding.check, finding.health) == ("unanswered", Health.UNKNOWN)
    is_problem = finding.health is not Health.HEALTHY and finding.function != WHOLE_LOG
    return is_problem and finding.check in _CAUSE_BY_CHECK and not is_one_register


def _find_working_port(address: Address, observation: HostObservation) -> Address:
    def works(port: Function) -> bool:
        record = observation.devices.get(port.address)
        return port.address not in observation.unanswered and (record is None or record.present)

    ports = (item for item in observation.functions.values() if item.is_port)
    above = (port.address for port in ports if (port.address == address or port.routes_to(address)) and works(port))
    return max(above, default=address)


def _describe_fault(group: Sequence[AuditFinding], port: Function | None, observation: HostObservation) -> Fault:
    """Return the inputs of the table for the findings of one card."""
    lead = group[0]
    functions = observation.functions
    address = next(
        (item for item in (*functions, *observation.devices, *observation.unanswered) if str(item) == lead.function),
        None,
    )
    name = lead.function
    is_switch = False
    if port is not None:
        first = Address(port.address.domain, port.secondary_bus, 0, 0)
        is_switch = _is_switch_at_fault(port, first, address, observation)
        if is_switch:
            is_known = first in functions or first in observation.unanswered
            name = str(first if is_known else port.address)
        if is_switch or address == port.address:
            address = first
    cause = _find_cause(group, port, observation)
    if cause is FaultCause.SILENT and port is not None and _is_first_function_working(group, port, observation):
        cause = FaultCause.MISSING_FUNCTION
    looks_empty = port is not None and _is_slot_empty(port, observation, has_failed=False)
    fault = Fault(
        cause, name, port, is_switch=is_switch, looks_empty=looks_empty, is_read_only=observation.is_read_only
    )
    fault = _add_wait(fault, {item.function for item in group}, observation)
    return fault if address is None else _add_device(fault, address, observation)


def _is_switch_at_fault(port: Function, first: Address, address: Address | None, observation: HostObservation) -> bool:
    """Return whether a finding about `address` is the fault of a switch. `first`: the first function below the port."""
    function = None if address is None else observation.functions.get(address)
    if function is not None and not function.kind.is_bridge:
        is_directly_below = function.parent == port.address
        if is_directly_below or _responds(function, observation):
            return False
    top = _find_identity(first, observation)
    if top is None:  # only a switch has further buses below it
        return any(port.routes_to(item) and item.bus > first.bus for item in observation.unanswered)
    return top.is_bridge and not top.is_nvswitch


def _is_first_function_working(group: Sequence[AuditFinding], port: Function, observation: HostObservation) -> bool:
    """Return whether the findings are about further functions of a card whose first one responds, and has none."""
    first = observation.views.get(Address(port.address.domain, port.secondary_bus, 0, 0))
    if first is None or first.function.kind.is_bridge:
        return False
    return {str(port.address), str(first.function.address)}.isdisjoint(finding.function for finding in group)


def _responds(function: Function, observation: HostObservation) -> bool:
    return function.address in observation.views or function.physical_function is not None


def _find_identity(address: Address, observation: HostObservation) -> Identity | None:
    known = observation.functions.get(address) or observation.devices.get(address)
    return None if known is None else known.identity


def _find_driver(address: Address, observation: HostObservation) -> str | None:
    record = observation.devices.get(address)
    if record is not None:
        return record.driver
    view = observation.views.get(address)
    return None if view is None else view.image.driver


def _add_device(fault: Fault, address: Address, observation: HostObservation) -> Fault:
    driver = _find_driver(address, observation)
    fault = replace(
        fault, identity=_find_identity(address, observation), is_passed_through=is_passthrough_driver(driver)
    )
    return _add_lost_peers(locate_fault(fault, address, observation.functions.values()), address, observation)


def _add_lost_peers(fault: Fault, address: Address, observation: HostObservation) -> Fault:
    """Add the link to GPUs that have dropped off the bus, for which the fabric refuses a reset too."""
    lost = {
        function: device.identity
        for function, device in observation.devices.items()
        if not (device.present or device.is_dismissed or address in {function, device.port})
        and device.outage_boot_id == observation.boot_id
    }
    link = None if fault.identity is None else find_link_to_lost(fault.identity, lost)
    return fault if link is None else replace(fault, peer_link=link, has_lost_peer=True, switch=None)


def locate_fault(fault: Fault, address: Address, functions: Iterable[Function]) -> Fault:
    """Add the devices that a reset of this one would affect, through its port or through a peer link."""
    port = fault.port
    functions = tuple(functions)
    endpoints = [item for item in functions if not item.kind.is_bridge]
    own = next((item for item in endpoints if item.address == address), None)
    below = {
        item.address: item for item in endpoints if item is own or (port is not None and port.routes_to(item.address))
    }
    elsewhere = [item for item in endpoints if item.address not in below]
    identities = filter(None, (fault.identity, *(item.identity for item in below.values())))
    others = (at for at, item in below.items() if at.bus != address.bus and item.physical_function is None)
    physical = None if own is None else own.physical_function
    peer_link = next(filter(None, (find_peer_link(identity, elsewhere) for identity in identities)), None)
    switch = None if port is None or peer_link else find_card_switch(port, functions)
    return replace(
        fault,
        others=() if physical else tuple(map(str, others)),
        physical_function=physical,
        peer_link=peer_link,
        switch=switch if switch is not None and switch.has_slot_power else None,
    )


def _add_wait(fault: Fault, names: set[str], observation: HostObservation) -> Fault:
    """Return the fault as blocked if the kernel waits for a driver of its card."""
    blocked = observation.drivers.blocked if observation.drivers else ()
    delays = (observation.leases and observation.leases.after.delays) or ()
    own = [delay for delay in delays if fault.port and delay.port == fault.port.address and delay.program]
    programs = [*(item.program for item in blocked if str(item.function) in names), *(delay.program for delay in own)]
    if not programs:
        return fault
    first = "; ".join(command for delay in own for command in delay.prerequisite_commands)
    return replace(
        fault, cause=FaultCause.BLOCKED, users="; ".join(dict.fromkeys(filter(None, programs))), stop_command=first
    )


def _find_cause(group: Sequence[AuditFinding], port: Function | None, observation: HostObservation) -> FaultCause:
    lead = group[0]
    names = {item.function for item in group}
    causes = {
        *(observation.logged_causes.get(name) for name in names),
        *(_CAUSE_BY_CHECK[item.check] for item in group),
    }
    for incurable in (FaultCause.DEMANDS_REBOOT, FaultCause.BLOCKED, FaultCause.NO_ADDRESS_SPACE):
        if incurable in causes:
            return incurable
    if port is not None and _is_slot_empty(port, observation, has_failed=lead.health is Health.FAILED):
        return FaultCause.EMPTY_SLOT
    logged = observation.logged_causes.get(lead.function)
    if logged in {FaultCause.REFUSED, FaultCause.VF_OFFLINE} and lead.check != "unanswered":
        return FaultCause(logged)
    is_past = lead.check in {"lost", "still_failed"}
    return _find_past_cause(lead, port, observation) if is_past else _CAUSE_BY_CHECK[lead.check]


def _find_past_cause(lead: AuditFinding, port: Function | None, observation: HostObservation) -> FaultCause:
    """Trust the log where the registers show nothing: of a slot that was not read, or of a virtual function."""
    logged = observation.logged_causes.get(lead.function)
    is_read = any(str(item) == lead.function for item in (*observation.views, *observation.unanswered))
    if (logged == FaultCause.EMPTY_SLOT and port is None) or (logged == FaultCause.IN_VM and not is_read):
        return FaultCause(logged or "")
    if lead.health is not Health.FAILED:
        return FaultCause.DOUBTED
    responds = any(str(item) == lead.function and not view.function.is_port for item, view in observation.views.items())
    return _find_responding_cause(lead, observation) if responds else FaultCause.SILENT


def _find_responding_cause(lead: AuditFinding, observation: HostObservation) -> FaultCause:
    driver = _find_driver(Address.parse(lead.function), observation)
    is_unopened = lead.check == "still_failed" and (starts_on_open(driver) or is_passthrough_driver(driver))
    return FaultCause.UNOPENED if is_unopened else FaultCause.DRIVER


def _is_slot_empty(port: Function, observation: HostObservation, *, has_failed: bool) -> bool:
    """Return False for a failed card whose presence follows its link."""
    if (view := observation.views.get(port.address)) is None or not port.hotplug_capable or view.is_link_active:
        return False
    status = view.read_register(reg.SLOT_STATUS)
    control = view.read_register(reg.SLOT_CONTROL)
    if status is None or control is None or status & reg.SlotStatus.PRESENCE:
        return False
    return not has_failed or bool(control & (reg.SlotControl.IN_BAND_PRESENCE_DISABLE | reg.SlotControl.POWER_OFF))


def _add_history(fault: Fault, history: RepairHistory) -> Fault:
    if fault.cause in {FaultCause.BLOCKED, FaultCause.EMPTY_SLOT}:
        return fault
    if fault.cause is FaultCause.SLOW_LINK:
        fault = replace(fault, tried="a reset" if history.has_retrained else "")
    elif history.demands_reboot:
        fault = replace(fault, cause=FaultCause.DEMANDS_REBOOT)
    else:
        failed_hold = history.failed_hold if fault.peer_link else ""
        fault = replace(fault, tried=history.failed_escalation or failed_hold)
    return replace(
        fault, users=history.users, stop_command=history.stop_command, is_array_member=history.is_array_member
    )


def _choose_note(lead: AuditFinding, fault: Fault, observation: HostObservation) -> str:
    if lead.check == "unanswered":
        is_gpu = fault.identity is not None and fault.identity.is_display
        return _GPU_NOTE if is_gpu and not fault.tried else ""
    if lead.check == "no_device" and not _can_be_switched_off(lead.function, observation):
        return ""
    power_off = observation.remedy_target.make_command("power off", lead.function)
    return _ALTERNATIVE_BY_CHECK.get(lead.check, "").format(function=quote(lead.function), power_off=power_off)


def _can_be_switched_off(name: str, observation: HostObservation) -> bool:
    """Return whether `power off` ends the alarm. Where pciehp has the slot, its card must be gone or without power."""
    port = next((item for item in observation.ports if str(item.function.address) == name), None)
    if port is None or port.view is None or observation.remedy_target.is_local or not port.function.hotplug_capable:
        return False
    if port.is_owned or port.awaits_takeover:
        return True
    return not (port.view.powered and port.view.presence_detected)
