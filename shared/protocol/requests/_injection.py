"""The injection of faults and hotplug events."""

from datetime import datetime
from enum import StrEnum
from typing import Any, ClassVar, Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol._base import Message, Refused
from holdfast.shared.settings.ranges import MAX_DURATION_S


class Injection(StrEnum):
    """A fault or hotplug event that the simulator can inject. `holdfast inject --help` describes each."""

    REMOVE = "remove"
    INSERT = "insert"
    SWAP = "swap"
    LINK_FLAP = "link_flap"
    LINK_DOWN = "link_down"
    LINK_UP = "link_up"
    STUCK_TRAINING = "stuck_training"
    DEGRADED_LINK = "degraded_link"
    SLOW_READY = "slow_ready"
    UNSTABLE_LINK = "unstable_link"
    BUTTON = "button"
    POWER_FAULT = "power_fault"
    MRL = "mrl"
    ERROR = "error"
    DPC = "dpc"
    EDR = "edr"
    DRIVER = "driver"
    INTERRUPT = "interrupt"
    INTERRUPT_DELAY = "interrupt_delay"
    INTERRUPT_LOST = "interrupt_lost"
    HANG = "hang"


# A name in braces is a field of Inject.
INJECTION_HELP: Final = {
    Injection.ERROR: "AER error at a function ({names}; optional: {severity}, {header}, {count}, {for_s})",
    Injection.DPC: "DPC triggers at a port (optional: {reason}, {names}, {source}, {severity}, {header})",
    Injection.EDR: "Firmware sends an EDR notification; needs a firmware-first topology",
    Injection.LINK_DOWN: "The link goes down, until link_up or for some time ({for_s})",
    Injection.LINK_UP: "The link comes back after link_down",
    Injection.LINK_FLAP: "The link goes down for 50 ms or a given time ({for_s})",
    Injection.STUCK_TRAINING: "The next link training never ends, or is slow ({for_s})",
    Injection.DEGRADED_LINK: "The link trains below its capability ({speed}, {width}; optional: {for_s})",
    Injection.UNSTABLE_LINK: "The link drops again shortly after training (optional: {for_s}; {count}, 0 for always)",
    Injection.SLOW_READY: "The device is slow to become ready after link-up ({for_s})",
    Injection.HANG: "The card stops working until it is reset or replaced (optional: {reason}, {until})",
    Injection.REMOVE: "Surprise removal of the card",
    Injection.INSERT: "The last card is inserted again (optional changes: {card})",
    Injection.SWAP: "The card is replaced in an instant (changes: {card})",
    Injection.BUTTON: "The attention button is pressed",
    Injection.POWER_FAULT: "Slot power fault, once or for some time ({for_s})",
    Injection.MRL: "The retention latch is moved ({state})",
    Injection.DRIVER: "The simulated driver of a function is changed ({driver})",
    Injection.INTERRUPT: "Spurious interrupt of a port service ({service})",
    Injection.INTERRUPT_DELAY: "Interrupts arrive late from now on ({service}, {for_s})",
    Injection.INTERRUPT_LOST: "The next interrupts are lost ({service}, {count})",
}
_FIELD_ALIASES: Final = {
    "name": "names",
    "for": "for_s",
    "after": "after_s",
    "override": "overrides",
}  # the options of `holdfast inject`
_INJECTION_NAME_ALIASES: Final = {"aer": "error"}
_MAX_ERROR_COUNT: Final = 100_000_000
_MAX_LINK_FIELD: Final = 63  # the largest width that Link Status can show
_MAX_COUNT: Final = 2**63 - 1  # the other events only count down, and a huge count stands for "always"


class Inject(Message, frozen=True):
    """Inject one event, at once or after `after_s` seconds. The reply does not wait for the delay.

    A real host accepts only `dpc` and `error`, without a delay, at the ports in HOLDFAST_INJECT. Over NATS, `target`
    may also be a slot, such as `slot:41`.
    """

    always_strict: ClassVar[bool] = True

    what: Injection
    target: Address
    after_s: float = 0.0
    for_s: float | None = None
    names: tuple[str, ...] = ()  # kernel short names, "MalfTLP", "CmpltTO" ...; DPC's RP PIO: "memory_timeout" ...
    header: tuple[int, ...] = ()  # four doublewords
    severity: str | None = None  # ERROR: "fatal" or "nonfatal" overrides the severity register for this error
    # DPC: "uncorrectable" (the default), "err_nonfatal", "err_fatal", "rp_pio", "software".
    # HANG: "driver" (the default), "all_ones", "link_down".
    reason: str | None = None
    source: Address | None = None  # DPC: the requester of the message received
    service: str | None = None  # "hotplug", "aer" or "dpc"
    state: bool | None = None
    speed: int | None = None
    width: int | None = None
    card: dict[str, dict[str, Any]] = msgspec.field(default_factory=dict)  # function number -> changed fields
    driver: dict[str, Any] = msgspec.field(default_factory=dict)
    count: int = 1  # ERROR (floods), INTERRUPT_LOST, UNSTABLE_LINK: how many times
    overrides: tuple[str, ...] = ()  # on a real host: "firmware-first"
    # HANG: the mildest cure: "function_reset", "bus_reset" (the default), "enumeration", "slot_power", "never".
    until: str | msgspec.UnsetType = msgspec.UNSET
    dry_run: bool = False  # only check the request

    def __post_init__(self) -> None:
        max_count = _MAX_ERROR_COUNT if self.what is Injection.ERROR else _MAX_COUNT
        if self.count > max_count:
            raise ValueError(f"`count` is over the limit of {max_count:,}")
        for name, number in (("speed", self.speed), ("width", self.width)):
            if number is not None and not 0 <= number <= _MAX_LINK_FIELD:
                raise ValueError(f"`{name}` is not from 1 to {_MAX_LINK_FIELD}")
        for name, seconds in (("after_s", self.after_s), ("for_s", self.for_s or 0.0)):
            if seconds > MAX_DURATION_S:
                raise ValueError(f"`{name}` is over the limit of {MAX_DURATION_S:,} seconds (100 years)")

    @classmethod
    def canonical_fields(cls, fields: dict[str, Any]) -> dict[str, Any]:
        """Accept the option names of `holdfast inject`, a single error name, and event names such as `link-down`."""
        if duplicates := [alias for alias, name in _FIELD_ALIASES.items() if alias in fields and name in fields]:
            raise ValueError(
                f"`{duplicates[0]}` is an alias of `{_FIELD_ALIASES[duplicates[0]]}`; give only one of them"
            )
        fields = {_FIELD_ALIASES.get(name, name): value for name, value in fields.items()}
        fields |= {name: [fields[name]] for name in ("names", "overrides") if isinstance(fields.get(name), str)}
        if isinstance(fields.get("what"), str):
            event_name = fields["what"].lower().replace("-", "_").replace(".", "_")
            fields["what"] = _INJECTION_NAME_ALIASES.get(event_name, event_name)
        return fields


class InjectRequest(Inject, frozen=True):
    """An injection whose `target` is a PCI address, or a slot such as `slot:41` or `Slot(41)`."""

    target: str  # type: ignore[assignment]  # the receiver resolves it


class Injected(Message, frozen=True, tag="injected"):
    """The event has been injected, or scheduled if it has a delay. With `dry_run`, it has only been checked.

    `note` says why an effect is missing, and which earlier injections this one cancels. In a dry run, it says why the
    simulator's present cards or drivers would make the injection fail.
    """

    what: Injection
    target: Address
    note: str | msgspec.UnsetType = msgspec.UNSET
    dry_run: bool | msgspec.UnsetType = msgspec.UNSET
    trace_id: str | None = None
    at: datetime | None = None
    needs_recovery: bool = False  # it has contained a port, or reported an uncorrectable error


InjectReply = Injected | Refused
