"""Keep the attribute names of earlier releases working for programs that use `import holdfast`.

The aliases are added at run time, so type checkers and Holdfast's own code see only the current names.
"""

import inspect
from collections.abc import Callable, Iterator
from enum import Enum
from functools import cache, wraps
from typing import Any, Final, get_args

import msgspec

from holdfast.shared.client import HoldClient, HoldOptions, HostClient, HostStatus, Outcome
from holdfast.shared.pcie import Address, Capabilities, Function, Owner, PortView, Topology
from holdfast.shared.pcie.registers import Register
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import (
    HostTopology,
    KernelDelay,
    Lease,
    LeaseList,
    PendingCallbacks,
    Quarantine,
    Scope,
)
from holdfast.shared.protocol.records import RecoveryRecord
from holdfast.shared.protocol.requests import Inject, Injected

# For each class: the current name of each released attribute.
_MEMBER_ALIASES: Final[dict[type, dict[str, str]]] = {
    HostClient: {
        "ask": "call",
        "complain": "on_warning",
        "concerning": "related_addresses",
        "do_inject": "send_injection",
        "driven": "bound_services",
        "enumerated": "host_topology",
        "injection": "resolve_injection",
        "newest_facts": "read_events_newest_first",
        "tell": "on_progress",
        "undriven_slots": "unbound_slots",
    },
    HoldClient: {
        "beat_on": "send_until_refused",
        "confirmed": "wait_for_ack",
        "kept": "keep_alive",
        "silence_s": "kill_timeout_s",
        "take": "acquire",
    },
    Capabilities: {"base": "base_offset"},
    Function: {
        "has": "has_register",
        "leads_to": "routes_to",
        "offset": "register_offset",
        "presence": "probe_register",
    },
    KernelDelay: {"says": "description"},
    Lease: {
        "accepts": "all_accepted_fields",
        "is_client": "matches_client_key",
        "knows": "has_function",
        "touches_nothing": "is_passive",
    },
    LeaseList: {"unpaid": "pending_callbacks"},
    PendingCallbacks: {"only": "filtered"},
    PortView: {
        "at": "register_value",
        "busy": "rp_busy",
        "detected": "presence_detected",
        "disabled": "link_disabled",
        "fatal_pending": "pending_fatal_bits",
        "held": "register_values",
        "held_down": "held_down_reason",
        "known_gone": "is_card_certainly_absent",
        "latched": "latched_changes",
        "looks_gone": "is_card_apparently_absent",
        "of": "from_reads",
        "out_of_band": "in_band_presence_disabled",
        "rp_pio": "has_rp_pio",
        "training": "link_training",
        "was_up": "link_was_up",
    },
    Quarantine: {"release": "release_command"},
    RecoveryRecord: {"votes": "get_votes"},
    Register: {"restored": "restore_phase", "turn": "phase"},
    Topology: {
        "below": "descendants",
        "domain": "subtree",
        "integrated": "integrated_endpoints",
        "is_cut_off": "has_removed_bridge_above",
        "is_shared": "has_kernel",
        "partner": "link_partner",
        "path": "path_to_root",
        "receiver": "error_receiver",
        "slots": "hotplug_slots",
    },
}
_KEYWORD_ALIASES: Final = {
    "complain": "on_warning",
    "heard": "acknowledged",
    "quiet_errors": "disable_error_reporting",
    "tell": "on_progress",
}
# The released predicates of Topology that `Topology.control` has replaced.
_TOPOLOGY_PREDICATES: Final[dict[str, Callable[[Topology, Address], bool]]] = {
    **dict.fromkeys(
        ("is_ours", "is_driven_by_holdfast"), lambda host, address: host.control(address).hotplug is Owner.HOLDFAST
    ),
    **dict.fromkeys(
        ("is_taken", "is_taken_from_kernel"),
        lambda host, address: host.has_kernel and host.control(address).hotplug is Owner.HOLDFAST,
    ),
    "handles_errors": lambda host, address: host.control(address).errors is Owner.HOLDFAST,
    "is_protected": lambda host, address: host.control(address).is_protected,
}
# The released name of each renamed enumeration member.
_ENUM_ALIASES: Final[dict[str, Enum]] = {
    "LEASE_ABSORBED": EventType.LEASE_PREEMPTED,
    "LEASE_ADOPTED": EventType.LEASE_TAKEN_OVER,
    "QUARANTINE_LIFTED": EventType.QUARANTINE_RELEASED,
    "CONDITION": Reason.PRECONDITION_FAILED,
    "HELD": Reason.LEASE_CONFLICT,
    "OUTSIDE": Reason.OUTSIDE_SUBTREE,
    "ROLE": Reason.ROLE_NOT_ALLOWED,
    "STALE": Reason.STALE_COMMAND,
    "UNMASKED": Reason.NOT_MASKED,
    "VERSION": Reason.UNSUPPORTED_VERSION,
    "CALLBACKS": Scope.DRIVER_CALLBACKS,
    "NOTHING": Scope.NO_MASK,
    "RESET": Scope.LINK_RESET,
}
# The structs that HostClient's methods return. The released name of a field is its name on the wire.
_RESULT_TYPES: Final = (Event, HostStatus, HostTopology, Inject, Injected, LeaseList, Outcome, RecoveryRecord)


@cache
def install_aliases() -> None:
    """Add the released names to the client classes, and to the types that their results contain."""
    for name in ("begin", "acquire"):
        _translate_keywords(HoldClient, name, _gather_hold_options)
    _translate_keywords(HoldClient, "send_until_refused", _rename_keywords)
    _translate_keywords(HostClient, "__init__", _rename_keywords)
    for cls, aliases in _MEMBER_ALIASES.items():
        for released, current in aliases.items():
            _add_alias(cls, released, current)
    for released, predicate in _TOPOLOGY_PREDICATES.items():
        setattr(Topology, released, predicate)
    for released, member in _ENUM_ALIASES.items():
        setattr(type(member), released, member)
    visited: set[type] = set()
    for result_type in _RESULT_TYPES:
        for struct in _find_structs(result_type, visited):
            for released, current in zip(struct.__struct_encode_fields__, struct.__struct_fields__, strict=True):
                if not hasattr(struct, released):
                    _add_alias(struct, released, current)


def _rename_keywords(keywords: dict[str, Any]) -> dict[str, Any]:
    return {_KEYWORD_ALIASES.get(name, name): value for name, value in keywords.items()}


def _gather_hold_options(keywords: dict[str, Any]) -> dict[str, Any]:
    """Replace the fields of HoldOptions, which were released as keyword arguments, with one argument."""
    keywords = _rename_keywords(keywords)
    fields = {field: keywords.pop(field) for field in HoldOptions.__struct_fields__ if field in keywords}
    return keywords | ({"options": HoldOptions(**fields)} if fields else {})


def _translate_keywords(cls: type, name: str, translate: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """Let a method take its released keyword arguments."""
    method = getattr(cls, name)

    def call(*arguments: Any, **keywords: Any) -> Any:
        return method(*arguments, **translate(keywords))

    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    wrapper = wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)
    del wrapper.__wrapped__  # `create_autospec` would check calls against the current signature
    setattr(cls, name, wrapper)


def _add_alias(cls: type, released: str, current: str) -> None:
    member = inspect.getattr_static(cls, current, None)
    if isinstance(member, classmethod) or inspect.isfunction(member):  # a property cannot be called on the class
        setattr(cls, released, member)
        return

    def get_value(instance: object) -> object:
        return getattr(instance, current)

    def set_value(instance: object, value: object) -> None:
        setattr(instance, current, value)

    setattr(cls, released, property(get_value, set_value, doc=f"The earlier name of `{current}`."))


def _find_structs(annotation: Any, visited: set[type]) -> Iterator[type[msgspec.Struct]]:
    """Yield the structs in a type annotation and in their fields, except those in `visited`."""
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct) and annotation not in visited:
        visited.add(annotation)
        yield annotation
        for field in msgspec.structs.fields(annotation):
            yield from _find_structs(field.type, visited)
    for argument in get_args(annotation):
        yield from _find_structs(argument, visited)
