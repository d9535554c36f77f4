"""Build all NATS subjects and key-value keys. No other module spells them out.

A port or function appears as `Address.token`, its address with dashes. Callers may pass `*` or a placeholder for it,
and for the host.
"""

import re
from functools import lru_cache
from typing import Final

from holdfast.shared.pcie import Address

from .events import EventType
from .fabric import Role

EVENT_STREAM_NAME: Final = "PCIE_FACTS"
SUMMARY_STREAM_NAME: Final = "PCIE_HOSTS"  # only on a hub
HUB_METADATA_KEY: Final = "holdfast_hub"  # in the metadata of a hub's event stream
HUB_HOSTS_METADATA_KEY: Final = "holdfast_hosts"  # there too: the hosts that have a history, separated by commas
KV_BUCKET_NAME: Final = "PCIE"
KV_SUBJECT_PREFIX: Final = f"$KV.{KV_BUCKET_NAME}."  # the subject of a record is this prefix and its key
EVENT_CATEGORIES: Final = tuple(dict.fromkeys(event_type.partition(".")[0] for event_type in EventType))
# No wildcards for the event name: with `slot.>` the stream would also store, and reply to, requests to hotplug such as
# `slot.status`.
EVENT_SUBJECTS: Final = tuple(f"pcie.*.*.{event_type}" for event_type in EventType)
ALL_SLOTS_WILDCARD: Final = "all"  # replaces the port in a request for the status of all slots
INBOX_PREFIX: Final = "_INBOX"  # the default of the client library
USER_INFO_SUBJECT: Final = "$SYS.REQ.USER.INFO"  # the server replies with the requester's own permissions
OPERATORS_ACCOUNT: Final = "PEOPLE"  # the NATS account of the shared operator key
_SENDER_SEGMENT: Final = "by"
_URGENT_SEGMENT: Final = "urgent"
_MATCH_CACHE_SIZE: Final = 16384  # pairs of a pattern and a subject
_MAX_HOST_NAME_CHARS: Final = 200  # it is also part of the names of key files
_HOST_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")
_QUALIFIED_NAME_PATTERN: Final = re.compile(r"[\w-]+(\.[\w-]+)*\.[A-Za-z][\w-]*\.?")  # not an IP address


def inbox_prefix(public_key: str) -> str:
    """Return the inbox prefix of the user with this nkey. A credential reveals only its own prefix."""
    return f"{INBOX_PREFIX}.{public_key}"


@lru_cache(maxsize=_MATCH_CACHE_SIZE)
def matches(pattern: str, subject: str) -> bool:
    """Return whether a subject matches a pattern with `*` (one token) and `>` (one or more at the end)."""
    pattern_tokens = pattern.split(".")
    subject_tokens = subject.split(".")
    if pattern_tokens[-1] == ">":
        pattern_tokens.pop()
        if len(subject_tokens) <= len(pattern_tokens):
            return False
        subject_tokens = subject_tokens[: len(pattern_tokens)]
    return len(pattern_tokens) == len(subject_tokens) and all(
        expected in ("*", token) for expected, token in zip(pattern_tokens, subject_tokens, strict=True)
    )


def validate_host_name(text: str) -> str:
    """Return `text` if it is a valid host name, which is a single subject token. Raises ValueError."""
    if len(text) > _MAX_HOST_NAME_CHARS:
        raise ValueError(f"the name {text[:20]!r}… has {len(text):,} characters; the limit is {_MAX_HOST_NAME_CHARS}")
    if not _HOST_NAME_PATTERN.fullmatch(text):
        raise ValueError(f"{text!r} is not a host name; use letters, digits, dash and underscore")
    return text


def short_host_name(text: str) -> str:
    """Return the first label of a fully qualified name, which is a host's name in subjects. Other text is unchanged."""
    return text.partition(".")[0] if _QUALIFIED_NAME_PATTERN.fullmatch(text) else text


def irq(host: str, port: Address | str) -> str:
    """Return the subject of a port's interrupt notifications, which `hotplug`, `aer` and `dpc` receive."""
    return f"pcie.{host}.{_address_token(port)}.irq"


def event(host: str, port: Address | str, event_type: EventType | str) -> str:
    """Return the subject of an event at a port."""
    return f"pcie.{host}.{_address_token(port)}.{event_type}"


def expand_event_pattern(pattern: str) -> tuple[str, ...]:
    """Expand a pattern such as `pcie.lab.*.slot.>` into one subject for each event name.

    No user may subscribe to the pattern itself, because it also matches requests.
    """
    if not pattern.endswith(">"):
        return (pattern,)
    tokens = pattern.removesuffix(">").rstrip(".").split(".")
    defaults = ("pcie", "*", "*", "")  # for the tokens that `>` stands for
    tokens.extend(defaults[len(tokens) :])
    _, host, port, kind = tokens
    return tuple(event(host, port, event_type) for event_type in EventType if event_type.startswith(kind))


def with_any_port(pattern: str) -> str:
    """Return the event subject with its port replaced by a wildcard."""
    prefix, host, _, event_type = pattern.split(".", maxsplit=3)
    return f"{prefix}.{host}.*.{event_type}"


def fabric(host: str, query: str) -> str:
    """Return the subject of a fabric query: `read`, `look`, `dump`, `preview`, `leases` or `topology`."""
    return f"pcie.{host}.fabric.{query}"


def urgent(query: str) -> str:
    """Return the urgent variant of a query's subject. Viewers may not use it, so they cannot delay it."""
    prefix, host, rest = query.split(".", maxsplit=2)
    return f"{prefix}.{host}.{_URGENT_SEGMENT}.{rest}"


def is_urgent(subject: str) -> bool:
    """Return whether a subject is the urgent variant of a query."""
    return subject.split(".")[2:3] == [_URGENT_SEGMENT]


def command(host: str, role: Role, command_name: str) -> str:
    """Return the subject of a fabric command. `routes` lists the commands of each role."""
    return f"pcie.{host}.fabric.{role}.{command_name}"


def coordinator(host: str, request: str) -> str:
    """Return the subject of a request to the coordinator, such as `recover`, `reset` or `hold`."""
    return f"pcie.{host}.{request}"


def slot(host: str, port: Address | str, request: str) -> str:
    """Return the subject of a slot request: `power_on`, `power_off` or `status`."""
    return f"pcie.{host}.{_address_token(port)}.slot.{request}"


def drivers(host: str) -> str:
    """Return the subject for the state of all drivers."""
    return f"pcie.{host}.drivers"


def driver(host: str, function: Address | str, request: str = "call_driver") -> str:
    """Return the subject of a request to a function's driver: by default, that of its callbacks."""
    return f"pcie.{host}.{_address_token(function)}.{request}"


def inject(host: str) -> str:
    """Return the subject for injections."""
    return f"pcie.{host}.inject"


def standby_name(service: str) -> str:
    """Return the name of the further NATS micro service that an instance registers while it is a standby."""
    return f"{service}-standby"


def log_level(service: str, instance: str) -> str:
    """Return the subject that sets the log level of one service instance."""
    return f"holdfast.service.{service}.{instance}.log"


def summary(host: str) -> str:
    """Return the subject on which a host's monitor publishes its health."""
    return f"pcie.{host}.summary"


def relayed(host: str, subject: str) -> str:
    """Return the name on a hub of a subject that names no host. The host's own server maps it back."""
    return f"pcie.{host}.relay.{subject.removeprefix('$')}"


def with_sender(name: str, subject: str) -> str:
    """Return the subject on which a hub passes a command on to a host. `name` is that of the sender's account."""
    return f"{_SENDER_SEGMENT}.{name}.{subject}"


def split_sender(subject: str) -> tuple[str | None, str]:
    """Return the arguments of `with_sender`, or None and the subject itself if it names no sender."""
    if not subject.startswith(f"{_SENDER_SEGMENT}."):
        return None, subject
    _, name, rest = subject.split(".", maxsplit=2)
    return name, rest


def is_optional(subject: str) -> bool:
    """Return whether a subject is a variant of another, which takes its place if the permissions lack it."""
    return is_urgent(subject) or split_sender(subject)[0] is not None


def history_stream(host: str) -> str:
    """Return the name of the stream in which a hub keeps the events of one host."""
    return f"HISTORY_{host}"


def hub_history(host: str) -> str:
    """Return the subject on a hub for a direct get from that stream."""
    return f"holdfast.hub.history.{host if host == '*' else history_stream(host)}"


def hub_inbox(host: str) -> str:
    """Return the subject on a hub for the state of the stream that fetches a host's events."""
    return f"holdfast.hub.inbox.{host}"


def hub_summary(host: str) -> str:
    """Return the subject on a hub for the last summary of a host."""
    return f"holdfast.hub.summary.{host}"


def jetstream_api(host: str) -> str:
    """Return the prefix under which a hub reaches the JetStream API of a host: that of a domain with its name."""
    return f"$JS.{host}.API"


def owner_key(host: str, service: str) -> str:
    """Return the key of the record that names a service's active instance for a host."""
    return f"owner.{host}.{service}"


def recovery_key(host: str, port: Address | str) -> str:
    """Return the key of a port's recovery journal."""
    return f"recovery.{host}.{_address_token(port)}"


def device_key(host: str, function: Address | str) -> str:
    """Return the key of a function in the device registry."""
    return f"device.{host}.{_address_token(function)}"


def _address_token(address: Address | str) -> str:
    return address.token if isinstance(address, Address) else address
