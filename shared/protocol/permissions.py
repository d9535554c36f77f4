"""What each NATS user may publish and subscribe: made from ROUTES, and from what the records and the audit log need.

What is not allowed here is refused. Four rules are less plain than they look:

- **Replies go to the inboxes of askers only.** NATS lets a responder answer to *any* address that the asker names
  (`allow_responses`). So a user that may ask a service could have it write where that user may not: over a journal, say.
  Instead, a service may answer to the inboxes of the users that may ask it, and each service may listen only to its own.
- **JetStream itself answers wherever it is told to**, and no permission prevents that: it sends a stored message, byte
  for byte, to a subject of the asker's choice. So services, which can store facts, may not ask for them; and people, who
  may, live in an account of their own, where no such subject means anything to a service.
- **Each key for people has its own account**, which contains only the events, that key's requests and their replies. So such
  a key may subscribe to any subject, and a plain NATS client gets its reply on whichever inbox it chooses. Its own
  requests are denied, because people who share a key would see each other's lease keys in them.
- **No user may change or empty the streams**, not even their makers.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from . import subjects
from .routes import PEOPLE, ROUTES, SERVICES, Route, User

# Each serves one host; of the others, a key may be good for one or for all.
PER_HOST: Final = frozenset({User.MACHINE, User.FABRIC, User.KERNEL})
# The accounts of the NATS servers. A person with a key of his own has an account of his name: so the server tells it.
SERVICES_ACCOUNT: Final = "SERVICES"
PEOPLE_ACCOUNT: Final = "PEOPLE"  # of the shared operator key
VIEWERS_ACCOUNT: Final = "VIEWERS"  # of the shared viewer key
ANY_HOST: Final = ("*",)
INBOXES: Final = "_INBOX"  # what the client library calls them unless told otherwise
_ACROSS_ACCOUNTS: Final = "_R_.>"  # where the server has answers sent that leave the account
_DISCOVERY: Final = "$SRV.>"  # PING, INFO and STATS of the NATS services API (ADR-32)
_PING: Final = "$SRV.PING.*"  # of one service, all that our commands need
_API: Final = "$JS.API"
_API_AMONG_PEOPLE: Final = "API"
_BUCKET_STREAM: Final = f"KV_{subjects.BUCKET}"
_STREAMS: Final = (subjects.FACT_STREAM, _BUCKET_STREAM)
_INSPECT: Final = (
    *(f"{_API}.STREAM.INFO.{stream}" for stream in _STREAMS),
    f"{_API}.STREAM.MSG.GET.{_BUCKET_STREAM}",
)
_READ_FACTS: Final = f"{_API}.DIRECT.GET.{subjects.FACT_STREAM}"
_CREATE: Final = tuple(f"{_API}.STREAM.CREATE.{stream}" for stream in _STREAMS)
# The records that each owner of a host keeps, besides that of its ownership. No other user can write them.
_RECORDS: Final[Mapping[User, tuple[Callable[[str, str], str], ...]]] = {
    User.COORDINATOR: (subjects.recovery_key,),
    User.HOTPLUG: (subjects.device_key,),
    User.KERNEL: (subjects.device_key,),
    User.AER: (),
    User.DPC: (),
}
_PLACEHOLDER: Final = re.compile(r"\{(\w+)\}")


class Permissions(msgspec.Struct, frozen=True):
    """Subjects that a user may publish and subscribe, sorted. All others are refused."""

    publish: tuple[str, ...]
    subscribe: tuple[str, ...]
    deny_subscribe: tuple[str, ...] = ()  # not delivered, even to a wildcard subscription


class Crossing(msgspec.Struct, frozen=True):
    """What crosses from the services' account to that of people: requests to ask, and facts to hear."""

    acting: tuple[str, ...]  # requests that no viewer may send
    looking: tuple[str, ...]
    streamed: tuple[str, ...]  # those that have more than one answer
    heard: tuple[str, ...]


def inbox(public_key: str) -> str:
    """Return the prefix of the inboxes of the user with this nkey: a credential tells its own, and no other's."""
    return f"{INBOXES}.{public_key}"


def permissions(
    user: User, hosts: Iterable[str] = ANY_HOST, *, own_inbox: str, inboxes: Iterable[tuple[User, str]]
) -> Permissions:
    """Return what `user` may do on these hosts (those of PER_HOST have one).

    `inboxes` are those of all users of these hosts, each with its user: a service answers to some of them.
    """
    hosts = tuple(hosts)
    assert len(hosts) == 1 or user not in PER_HOST, hosts
    publish = set(_sends(user, hosts))
    if user in PEOPLE:
        publish |= {_PING if user is User.VIEWER else _DISCOVERY, *map(among_people, (*_INSPECT, _READ_FACTS))}
        requests = tuple(sorted(publish))
        return Permissions(requests, (">",), deny_subscribe=requests)
    publish |= {*_INSPECT, *_answers(user, inboxes), _ACROSS_ACCOUNTS}
    subscribe = {*_takes(user, hosts), f"{own_inbox}.>", *_answers_discovery(user, hosts)}
    if user is not User.MACHINE:  # the machine neither states facts nor keeps records
        publish |= {*_CREATE, *_keys(user, hosts)}
    return Permissions(tuple(sorted(publish)), tuple(sorted(subscribe)))


def among_people(subject: str) -> str:
    """Return what a request to JetStream is called in the account of people. The server renames it on its way in.

    Under its own name it would be answered twice: by the streams, and by that account itself, which has no JetStream.
    """
    return subject.replace(_API, _API_AMONG_PEOPLE, 1)


def crossing() -> Crossing:
    """Return what the services' account offers to all people; the permissions of each narrow it."""
    asked = {_filled(route, "*", "*") for route in ROUTES if route.senders & PEOPLE}
    looking = {_filled(route, "*", "*") for route in ROUTES if User.VIEWER in route.senders}
    heard = {_filled(route, "*", "*") for route in ROUTES if route.takers & PEOPLE}
    return Crossing(
        acting=tuple(sorted(asked - looking)),
        looking=tuple(sorted({*looking, *_INSPECT})),
        streamed=(_READ_FACTS, _DISCOVERY),
        heard=tuple(sorted(heard)),
    )


def _sends(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    return (_filled(route, host, "*") for route in ROUTES if user in route.senders for host in hosts)


def _takes(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    """Yield what is sent to this user; a service takes only what names it, where a subject names a service."""
    return (_filled(route, host, user) for route in ROUTES if user in route.takers for host in hosts)


def _answers(user: User, inboxes: Iterable[tuple[User, str]]) -> Iterator[str]:
    """Yield where the services that may ask this one wait. People's inboxes are in another account."""
    askers = {
        sender for route in ROUTES if user in route.takers and route.reply is not None for sender in route.senders
    }
    return (f"{asker_inbox}.>" for asker, asker_inbox in inboxes if asker in askers & SERVICES)


def _keys(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    for host in hosts if user in _RECORDS else ():
        for key in (subjects.owner_key(host, user), *(key(host, "*") for key in _RECORDS[user])):
            yield f"$KV.{subjects.BUCKET}.{key}"


def _answers_discovery(user: User, hosts: tuple[str, ...]) -> Iterator[str]:
    """Any verb, to all, to this service by name (its own, or with its host), and to one instance of it."""
    yield "$SRV.*"
    for name in (user, *(f"{user}-{host}" for host in hosts)) if hosts != ANY_HOST else ("*",):
        yield f"$SRV.*.{name}"
        yield f"$SRV.*.{name}.*"


def _filled(route: Route, host: str, service: str) -> str:
    known = {"host": host, "service": service}
    return _PLACEHOLDER.sub(lambda found: known.get(found[1], "*"), route.subject)
