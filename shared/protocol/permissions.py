"""Derive each NATS user's publish and subscribe permissions from ROUTES, the records and the audit log.

Anything that is not allowed here is denied. Four rules need an explanation:

- **Replies go only to the inboxes of requesters.** With `allow_responses`, NATS lets a responder reply to *any* subject
  that the requester names. A requester could then make a service write where the requester may not, for example over a
  journal. Instead, a service may publish to the inboxes of the users that may send it requests, and each service may
  subscribe only to its own inbox.
- **JetStream replies to any subject**, and no permission prevents that: it sends a stored message, byte for byte, to a
  subject of the requester's choice. So services, which can store events, may not read them back. Human users may, and
  they have separate accounts, in which no subject reaches a service that way.
- **Each key for human users has its own account**, which contains only the events, that key's requests and their
  replies. Such a key may therefore subscribe to any subject, and a plain NATS client gets its reply on whichever inbox
  it chooses. Subscribing to its own requests is denied, because people who share a key would see each other's lease
  keys in them.
- **No service, operator or viewer may change or purge the streams.** A changed stream can forward its messages to any
  subject, or drop the history. Only the key `admin` may change the event stream, and no running process has it.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from . import subjects
from .routes import HUMAN_USERS, ROUTES, SERVICE_USERS, Route, User, records_sender

# Users that serve exactly one host. The key of any other user may be valid for one host or for all.
PER_HOST_USERS: Final = frozenset({User.MACHINE, User.FABRIC, User.KERNEL})
# NATS accounts, besides that of the operators. A personal key has an account with its owner's name, so the server
# can identify the person.
SERVICES_ACCOUNT: Final = "SERVICES"
VIEWERS_ACCOUNT: Final = "VIEWERS"  # of the shared viewer key
MONITOR_ACCOUNT: Final = "MONITOR"
ANY_HOST: Final = ("*",)
CROSS_ACCOUNT_REPLIES: Final = "_R_.>"  # the server's reply subjects for requests from another account
_DISCOVERY_SUBJECTS: Final = "$SRV.>"  # PING, INFO and STATS of the NATS services API (ADR-32)
_PING_SUBJECT: Final = "$SRV.PING.*"  # pings one service, which is all that the CLI needs
_JETSTREAM_API_PREFIX: Final = "$JS.API"
_IMPORTED_API_PREFIX: Final = "API"
_BUCKET_STREAM_NAME: Final = f"KV_{subjects.KV_BUCKET_NAME}"
_STREAM_NAMES: Final = (subjects.EVENT_STREAM_NAME, _BUCKET_STREAM_NAME)
_STREAM_INSPECTION_SUBJECTS: Final = (
    *(f"{_JETSTREAM_API_PREFIX}.STREAM.INFO.{stream}" for stream in _STREAM_NAMES),
    f"{_JETSTREAM_API_PREFIX}.STREAM.MSG.GET.{_BUCKET_STREAM_NAME}",
)
_READ_EVENTS_SUBJECT: Final = f"{_JETSTREAM_API_PREFIX}.DIRECT.GET.{subjects.EVENT_STREAM_NAME}"
_CREATE_STREAM_SUBJECTS: Final = tuple(f"{_JETSTREAM_API_PREFIX}.STREAM.CREATE.{stream}" for stream in _STREAM_NAMES)
# The records that each owner of a host writes, besides its ownership record. No other user can write them.
_RECORD_KEYS_BY_USER: Final[Mapping[User, tuple[Callable[[str, str], str], ...]]] = {
    User.COORDINATOR: (subjects.recovery_key,),
    User.HOTPLUG: (subjects.device_key,),
    User.KERNEL: (subjects.device_key,),
    User.AER: (),
    User.DPC: (),
}
_PLACEHOLDER_REGEX: Final = re.compile(r"\{(\w+)\}")


class Permissions(msgspec.Struct, frozen=True):
    """The sorted subjects that a user may publish and subscribe to. All others are denied."""

    publish: tuple[str, ...]
    subscribe: tuple[str, ...]
    deny_subscribe: tuple[str, ...] = ()  # not delivered, even to a wildcard subscription


CHANGE_EVENT_STREAM_SUBJECT: Final = f"{_JETSTREAM_API_PREFIX}.STREAM.UPDATE.{subjects.EVENT_STREAM_NAME}"
# Any inbox, so that the `nats` tool works with this key too.
ADMIN_PERMISSIONS: Final = Permissions(
    tuple(sorted((*_STREAM_INSPECTION_SUBJECTS, CHANGE_EVENT_STREAM_SUBJECT))), (f"{subjects.INBOX_PREFIX}.>",)
)


class AccountExports(msgspec.Struct, frozen=True):
    """The subjects that the services' account exports to the accounts of human users."""

    operator_requests: tuple[str, ...] = msgspec.field(name="acting")  # requests that no viewer may send
    viewer_requests: tuple[str, ...] = msgspec.field(name="looking")
    streamed_requests: tuple[str, ...] = msgspec.field(name="streamed")  # requests with more than one reply
    event_subjects: tuple[str, ...] = msgspec.field(name="heard")


def build_permissions(
    user: User, hosts: Iterable[str] = ANY_HOST, *, own_inbox: str, inboxes: Iterable[tuple[User, str]]
) -> Permissions:
    """Return the permissions of `user` on these hosts. A user in PER_HOST_USERS has exactly one host.

    `inboxes` lists all users of these hosts with their inbox prefixes, because a service replies to some of them.
    """
    hosts = tuple(hosts)
    assert len(hosts) == 1 or user not in PER_HOST_USERS, hosts
    publish = set(_publish_subjects(user, hosts))
    if user is User.MONITOR:
        publish |= set(_publish_subjects(User.VIEWER, hosts))
    if user in {*HUMAN_USERS, User.MONITOR}:
        publish |= {
            _DISCOVERY_SUBJECTS if user is User.OPERATOR else _PING_SUBJECT,
            *map(to_imported_subject, (*_STREAM_INSPECTION_SUBJECTS, _READ_EVENTS_SUBJECT)),
        }
        requests = tuple(sorted(publish))
        return Permissions(requests, (">",), deny_subscribe=requests)
    publish |= {*_STREAM_INSPECTION_SUBJECTS, *_reply_subjects(user, inboxes), CROSS_ACCOUNT_REPLIES}
    subscribe = {*_subscribe_subjects(user, hosts), f"{own_inbox}.>", *_discovery_subjects(user, hosts)}
    if user is not User.MACHINE:  # the simulator publishes no events and keeps no records
        publish |= {*_CREATE_STREAM_SUBJECTS, *_kv_record_subjects(user, hosts)}
    return Permissions(tuple(sorted(publish)), tuple(sorted(subscribe)))


def to_imported_subject(subject: str) -> str:
    """Return the name of a JetStream API subject in a human user's account. The server maps it back.

    Under its original name a request would get two replies: one from the streams, and one from that account itself,
    which has no JetStream.
    """
    return subject.replace(_JETSTREAM_API_PREFIX, _IMPORTED_API_PREFIX, 1)


def build_account_exports() -> AccountExports:
    """Return the exports of the services' account. Each user's permissions restrict them further."""
    all_requests = {fill_subject(route, "*", "*") for route in ROUTES if route.senders & HUMAN_USERS}
    viewer_requests = {fill_subject(route, "*", "*") for route in ROUTES if User.VIEWER in route.senders}
    event_subjects = {fill_subject(route, "*", "*") for route in ROUTES if User.VIEWER in route.receivers}
    return AccountExports(
        operator_requests=tuple(sorted(all_requests - viewer_requests)),
        viewer_requests=tuple(sorted({*viewer_requests, *_STREAM_INSPECTION_SUBJECTS})),
        streamed_requests=(_READ_EVENTS_SUBJECT, _DISCOVERY_SUBJECTS),
        event_subjects=tuple(sorted(event_subjects)),
    )


def _publish_subjects(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    return (fill_subject(route, host, "*") for route in ROUTES if user in route.senders for host in hosts)


def _subscribe_subjects(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    """Yield the subjects that this user receives. Where a subject names a service, only its own name matches."""
    for subject in (fill_subject(route, host, user) for route in ROUTES if user in route.receivers for host in hosts):
        yield subject
        if records_sender(subject):
            yield subjects.with_sender("*", subject)


def _reply_subjects(user: User, inboxes: Iterable[tuple[User, str]]) -> Iterator[str]:
    """Yield the inboxes of the services that send requests to this user. Human users are in other accounts."""
    requesters = {
        sender for route in ROUTES if user in route.receivers and route.reply is not None for sender in route.senders
    }
    return (f"{requester_inbox}.>" for requester, requester_inbox in inboxes if requester in requesters & SERVICE_USERS)


def _kv_record_subjects(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    for host in hosts if user in _RECORD_KEYS_BY_USER else ():
        for key in (subjects.owner_key(host, user), *(key(host, "*") for key in _RECORD_KEYS_BY_USER[user])):
            yield f"$KV.{subjects.KV_BUCKET_NAME}.{key}"


def _discovery_subjects(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    """Yield the discovery subjects for all services, for this service by name, and for its instances."""
    yield "$SRV.*"
    own_names = (user, subjects.standby_name(user), *(f"{user}-{host}" for host in hosts))
    for name in own_names if hosts != ANY_HOST else ("*",):
        yield f"$SRV.*.{name}"
        yield f"$SRV.*.{name}.*"


def fill_subject(route: Route, host: str, service: str) -> str:
    """Return the subject of a route for a host and a service, with wildcards for the rest."""
    values = {"host": host, "service": service}
    return _PLACEHOLDER_REGEX.sub(lambda match: values.get(match[1], "*"), route.subject)
