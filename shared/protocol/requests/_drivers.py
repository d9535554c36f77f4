"""Calls of driver callbacks, and the state of drivers and devices."""

from enum import StrEnum
from typing import ClassVar, Final

import msgspec

from holdfast.shared.health import Health
from holdfast.shared.pcie import Address, Incarnation
from holdfast.shared.protocol._base import Message, Refused, ServiceRequest


class ChannelState(StrEnum):
    """I/O channel state of a device (kernel: pci_channel_state_t)."""

    NORMAL = "normal"
    FROZEN = "frozen"
    PERM_FAILURE = "perm_failure"


class DriverStep(StrEnum):
    """A driver callback (kernel: struct pci_error_handlers; bind and unbind: struct pci_driver)."""

    BIND = "bind"
    UNBIND = "unbind"
    ERROR_DETECTED = "error_detected"
    MMIO_ENABLED = "mmio_enabled"
    SLOT_RESET = "slot_reset"
    RESUME = "resume"
    RESET_PREPARE = "reset_prepare"
    RESET_DONE = "reset_done"
    RESET = "reset"  # not a callback: the kernel resets the function, and calls the two above itself
    ENUMERATE = "enumerate"  # not a callback: the kernel scans a port's bus, and replaces its offline functions
    PROBE = "probe"  # not a callback: the kernel looks for a driver, if the function has none


class Vote(StrEnum):
    """A driver's result (kernel: pci_ers_result_t). NO_HANDLER: the bound driver lacks this callback.

    UNBOUND: the callback cannot be called from user space, so the driver was unbound and is bound again after the
    reset. In reply to a probe: the function had no driver, and has one now.
    """

    NONE = "none"
    CAN_RECOVER = "can_recover"
    RECOVERED = "recovered"
    NEED_RESET = "need_reset"
    NO_HANDLER = "no_handler"
    DISCONNECT = "disconnect"
    UNBOUND = "unbound"


class DriverResult(Message, frozen=True, tag="answer"):
    """The result of a driver callback. `driver` is None if no driver is bound; the vote is then NONE."""

    vote: Vote
    driver: str | None = None
    has_callbacks: bool = False  # the driver has error_detected
    why: str = ""  # an external driver has failed


class DriverCall(ServiceRequest[DriverResult], frozen=True):
    """Run one callback of a function's driver, in the recovery that `lease` and `token` identify.

    Calls with the same lease, step and channel are duplicates: they run once, and each gets the reply. `nonce`
    distinguishes calls without a lease, and repetitions.
    A token below the highest one seen for the lease is refused. With `may_disable_link`, an unbind may disable the
    link above the function until the driver has returned. The caller then restores the card. A call that would
    stop, reset or restart another kernel device than `incarnation` is refused.
    """

    subject = "call_driver"

    function: Address
    step: DriverStep
    channel: ChannelState = ChannelState.NORMAL
    lease: str | None = None
    token: int = 0
    nonce: str = ""
    may_disable_link: bool = False
    incarnation: Incarnation | None = None


DriverReply = DriverResult | Refused

# The callbacks of an external driver, and the votes that Linux allows for each.
VOTES_BY_CALLBACK: Final[dict[DriverStep, tuple[Vote, ...]]] = {
    DriverStep.ERROR_DETECTED: (Vote.CAN_RECOVER, Vote.NEED_RESET, Vote.DISCONNECT, Vote.RECOVERED, Vote.NONE),
    DriverStep.MMIO_ENABLED: (Vote.RECOVERED, Vote.NEED_RESET, Vote.DISCONNECT, Vote.NONE),
    DriverStep.SLOT_RESET: (Vote.RECOVERED, Vote.DISCONNECT, Vote.NONE),
    DriverStep.RESUME: (),
    DriverStep.RESET_PREPARE: (),
    DriverStep.RESET_DONE: (),
}


class DriverCallback(Message, frozen=True):
    """Run one callback of an external driver. `channel` is the argument of error_detected."""

    subject: ClassVar[str] = "driver"

    function: Address
    step: DriverStep
    channel: ChannelState
    lease: str | None


class CallbackAnswer(Message, frozen=True):
    """An external driver's vote, or `no_handler`. A callback without a result needs none. `error` is a failure."""

    has_free_fields: ClassVar[bool] = True

    vote: str | None = None
    error: str | None = None


class DeviceReport(Message, frozen=True, tag="device"):
    """The state of a function. `condition` is `working`, or else `why` explains it."""

    condition: str
    why: str = ""
    driver: str | None = None
    # The methods with which the host's kernel would reset it, in that order, if they are known.
    reset_methods: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class ReadDevice(ServiceRequest[DeviceReport], frozen=True):
    """Request whether a function works. With `driver_only`, only its driver is read, which needs no config access."""

    subject = "read_device"

    device: Address
    driver_only: bool = False


class CardReport(Message, frozen=True, tag="card"):
    """The state of each function, except bridges."""

    functions: dict[Address, DeviceReport]


CardReply = CardReport | Refused


class ListDrivers(Message, frozen=True):
    """Request the functions whose driver is not running.

    `suspects`: functions and ports that the sender has found failed, and that no lease covers. Only the simulator reads
    them, because it does not know the leases.
    """

    suspects: tuple[Address, ...] = ()


class UnknownDriver(msgspec.Struct, frozen=True):
    """A function whose driver may have failed, and the reason why that is not known."""

    function: Address
    why: str


class BlockedDriver(msgspec.Struct, frozen=True):
    """A function of a card on which a bind, an unbind or a reset has not returned."""

    function: Address
    program: str = ""  # for example "vfio/9 is open in python (312)"; empty if no process was found


class DeviceFault(msgspec.Struct, frozen=True):
    """A finding about a device that does not work or is missing. `subject` is its address, or `cards` for all."""

    subject: str
    check: str
    health: Health
    why: str
    advice: str = ""


class DriverStates(Message, frozen=True, tag="drivers"):
    """The functions whose driver is not running, which no register shows."""

    failed: tuple[Address, ...] = ()  # their recovery or reset has failed, and no driver has started them since
    stopped: tuple[Address, ...] = ()  # their driver was stopped or unbound for a lease
    recovering: tuple[Address, ...] = ()  # the kernel has logged the start of a recovery, and no result yet
    unknown: tuple[UnknownDriver, ...] = ()  # the kernel log does not show whether a recovery has left them failed
    suspended: tuple[Address, ...] | None = None  # a config read would wake them; None if that is not known
    source: str = ""  # from which the results of the kernel's recoveries are read; empty on the simulator
    source_error: str = ""  # why it has not been read to its end; the state of every driver is then unknown
    source_remedy: str = ""  # the likely cause of that error, and what to do
    blocked: tuple[BlockedDriver, ...] = ()
    external: tuple[Address, ...] = ()  # on the simulator: the functions whose driver is a NATS client
    uptime_s: float | None = None
    faults: tuple[DeviceFault, ...] = ()  # by the state of the devices, and the list of cards
    earlier_faults: tuple[DeviceFault, ...] = ()  # that are not over, whether or not anything else still shows them
    # The interfaces, disks and GPU UUIDs that functions had in this boot, before they left or stopped working.
    lost_names: dict[str, tuple[Address, ...]] = msgspec.field(default_factory=dict)


DriverStatesReply = DriverStates | Refused
