"""Decide whether a device works, from the kernel's state. No I/O: `linux.read_device_facts` reads that state.

Every operation and every health check uses `judge_device`, so they cannot disagree about one state.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final, NamedTuple

import msgspec


class Condition(StrEnum):
    """The result for one function."""

    WORKING = "working"
    NO_DRIVER = "no_driver"  # a fault only if it had one before an operation, or if a driver has failed to start it
    STARTING = "starting"  # its driver is starting, restarting or stopping it
    UNKNOWN = "unknown"  # its driver exports a state that the table lacks
    ABSENT = "absent"
    SILENT = "silent"  # its config space reads all ones
    UNASSIGNED = "unassigned"  # the kernel has found no address for a memory BAR, or a reset has cleared it
    GAVE_UP = "gave_up"


class ExportedState(NamedTuple):
    """The state of one object that a driver has registered for a function, such as ("nvme", "nvme3", "dead")."""

    kind: str
    name: str
    value: str


# Each kind has the values that its source in Linux can return. `registered`: the object exists, and was not queried.
EXPORTED_STATES: Final[Mapping[str, Mapping[str, Condition]]] = {
    # drivers/nvme/host/sysfs.c, nvme_sysfs_show_state
    "nvme": {
        "live": Condition.WORKING,
        "new": Condition.STARTING,
        "resetting": Condition.STARTING,
        "connecting": Condition.STARTING,
        "deleting": Condition.STARTING,
        "deleting (no IO)": Condition.STARTING,
        "dead": Condition.GAVE_UP,
    },
    # drivers/scsi/scsi_sysfs.c, shost_states
    "scsi_host": {
        "running": Condition.WORKING,
        "recovery": Condition.WORKING,  # the error handler also runs for a single disk, as when it spins up
        "created": Condition.STARTING,
        "cancel": Condition.STARTING,
        "cancel/recovery": Condition.STARTING,
        "deleted": Condition.GAVE_UP,
        "deleted/recovery": Condition.GAVE_UP,
    },
    # net/core/dev.c, netif_device_detach, for an interface that is up. Its carrier depends on the cable. A driver
    # detaches it for its own reset, and also when it gives up. Only the duration distinguishes the two.
    "net": {"registered": Condition.WORKING, "attached": Condition.WORKING, "detached": Condition.STARTING},
    # drivers/infiniband/core/sysfs.c, state_show. A port's state depends on the cable and the subnet manager, but the
    # read fails if the adapter does not execute the query.
    "infiniband": {
        **dict.fromkeys(("registered", "NOP", "DOWN", "INIT", "ARMED", "ACTIVE", "ACTIVE_DEFER"), Condition.WORKING),
        "not responding": Condition.GAVE_UP,
    },
    # drivers/gpu/drm/drm_drv.c, drm_dev_register, and drivers/gpu/drm/xe/xe_survivability_mode.c. DRM exports no other
    # state: a wedged GPU only causes a uevent.
    "drm": {"registered": Condition.WORKING, "in survivability mode": Condition.GAVE_UP},
}
# Before Linux 6.2, nvme unbinds itself from a controller that it gives up (nvme_remove_dead_ctrl).
SELF_UNBINDING_DRIVERS: Final = frozenset({"nvme"})
_PASSTHROUGH_NAME_PARTS: Final = ("vfio", "stub", "uio", "pciback")
_FAILED: Final = frozenset({Condition.ABSENT, Condition.SILENT, Condition.UNASSIGNED, Condition.GAVE_UP})
_WORST_FIRST: Final = {
    Condition.GAVE_UP: "its driver has given up",
    Condition.UNKNOWN: "its driver reports a state that Holdfast does not know",
    Condition.STARTING: "its driver is starting or stopping it",
}


class DeviceFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The kernel's state of one function. `responds` is None if it was not read, because that would wake it."""

    is_present: bool = True
    responds: bool | None = None
    has_unassigned_bar: bool = False
    is_unconfigured: bool = False  # a reset has cleared the BARs that the kernel assigned; only operations read this
    has_cleared_bars: bool = False  # the same by its header alone, which the evaluator reports from the registers
    has_dma_and_interrupts: bool = False  # Bus Master and MSI or MSI-X; read only if a BAR has no address
    driver: str | None = None
    exported: tuple[ExportedState, ...] = ()
    is_opened: bool = False  # its driver leaves its start to a program or a VM, and one has started it
    reset_methods: tuple[str, ...] | None = None  # that the kernel would try, in its order; None if that is unknown

    @property
    def is_started(self) -> bool:
        """Whether sysfs shows that its driver has set the hardware up. Many drivers never show that."""
        return self.is_opened if starts_on_open(self.driver) else bool(self.exported)

    @property
    def has_needed_bars(self) -> bool:
        """Whether each memory BAR has an address, or its driver has started the function without it."""
        if not self.has_unassigned_bar or self.is_started:
            return True
        return self.driver is not None and self.has_dma_and_interrupts

    @property
    def detached_interface(self) -> str:
        """The name of an interface that its driver has detached; empty if there is none."""
        return next((item.name for item in self.exported if item.value == "detached"), "")


class DeviceState(NamedTuple):
    """Whether a function works. `why` is empty only if it does."""

    condition: Condition
    why: str = ""

    @property
    def works(self) -> bool:
        """Whether a driver is bound, and nothing shows a fault."""
        return self.condition is Condition.WORKING

    @property
    def has_failed(self) -> bool:
        """Whether it was observed not to work, with or without a driver."""
        return self.condition in _FAILED


BLOCKED_STATE: Final = DeviceState(Condition.STARTING, "the kernel has locked it, as during a reset or a probe")


def starts_on_open(driver: str | None) -> bool:
    """Return whether a driver binds and registers its devices, but starts the hardware only when a program opens it."""
    return driver == "nvidia"


def is_passthrough_driver(driver: str | None) -> bool:
    """Return whether a driver accepts any device, and leaves it to a VM or a program."""
    return any(part in (driver or "") for part in _PASSTHROUGH_NAME_PARTS)


def judge_device(facts: DeviceFacts) -> DeviceState:
    """Return whether a function works: it is present, responds, has its BARs and a driver, and the driver runs it."""
    if not facts.is_present:
        return DeviceState(Condition.ABSENT, "the kernel does not list it")
    if facts.responds is False:
        return DeviceState(Condition.SILENT, "it does not respond")
    exported = {EXPORTED_STATES[item.kind].get(item.value, Condition.UNKNOWN): item for item in facts.exported}
    if not facts.has_needed_bars:
        return DeviceState(Condition.UNASSIGNED, "the kernel has not assigned an address to each of its memory BARs")
    if facts.is_unconfigured and Condition.GAVE_UP not in exported:
        return DeviceState(Condition.UNASSIGNED, "it was reset, and its config space has not been restored")
    if facts.driver is None:
        return DeviceState(Condition.NO_DRIVER, "no driver is bound")
    for condition, why in _WORST_FIRST.items():
        if (item := exported.get(condition)) is not None:
            return DeviceState(condition, f"{why} ({item.name} is {item.value})")
    return DeviceState(Condition.WORKING)


def explain_failure(state: DeviceState, *, had_driver: bool) -> str:
    """Return why a function does not work after an operation; an empty string if nothing shows that.

    The caller has waited for a driver that was starting.
    """
    if state.condition is Condition.NO_DRIVER:
        return "its driver is no longer bound" if had_driver else ""
    return state.why if state.has_failed or state.condition is Condition.STARTING else ""


def describe_failures(why_by_function: Mapping[Any, str]) -> str:
    """Return one line about the functions that do not work."""
    return "; ".join(f"{function} does not work: {why}" for function, why in sorted(why_by_function.items()))


def describe_unknown_state(function: object, why: str) -> str:
    """Return one line about a function whose state could not be determined."""
    return f"it is not known whether {function} works: {why}"
