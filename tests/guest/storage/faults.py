"""The ways in which a member of the root mirror can fail."""

from typing import Final, NamedTuple

from .bed import HBA, PLAIN, SWITCH, SWITCHED, Bay

_SERVICE_TIMEOUT_S: Final = 10.0


class Fault(NamedTuple):
    bay: Bay
    actions: tuple[str, ...]  # of the module link_ports
    is_removed: bool = True  # by Linux alone
    returns: bool = False  # by itself, as a new device
    worst_alone_s: float = 0.0  # the baseline, if chance decides whether Linux alone waits for a timeout


FAULTS: Final = {
    "dead-under-dpc": Fault(PLAIN, ("edr", "stuck 3")),
    "link-down": Fault(PLAIN, ("stuck 3",)),
    "link-drop": Fault(PLAIN, ("drop 100",), returns=True),
    "pulled": Fault(SWITCHED, ("pull",)),
    "contained": Fault(PLAIN, ("dpc",)),
    "silent": Fault(PLAIN, ("silent 3",), is_removed=False),
    "switch-pulled": Fault(SWITCH, ("pull",)),
    "hba-link-down": Fault(HBA, ("stuck 3",), worst_alone_s=30.0),
}


def fail_member(bed, name, memory):
    """Cause a fault, repair the mirror, and return the result of the probe."""
    fault = FAULTS[name]
    result = bed.probe(fault.bay, fault.actions, memory, awaits_removal=fault.is_removed)
    assert (result["lost_writes"], result["watchdog_faults"]) == (0, 0), result
    (bed.rejoin if fault.returns else bed.replace)(fault.bay)
    if bed.is_protected and result["stall_s"] > _SERVICE_TIMEOUT_S:  # protection pauses after the third such stall
        bed.run("systemctl restart holdfast@fabric")
    return result
