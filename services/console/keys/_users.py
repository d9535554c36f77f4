"""The server's users as text that nats-server includes: who they are, what each may do, and what crosses to people.

Each key is named as its file: `coordinator` for all hosts, `coordinator-HOST` for one, `operator-NAME` for one person.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from shared.protocol import permissions, subjects
from shared.protocol.permissions import Permissions
from shared.protocol.routes import PEOPLE, SERVICES, User

_HEAD: Final = """\
# The users of Holdfast's bus, for nats-server to include; `holdfast keys show` tells whose key is which. Do not edit it:
# `holdfast keys` writes it. After a change restart the server: a reload may give a new person no way to the services, and
# where systemd or a container starts the server, that has a copy of this file.
"""
_PERSON: Final = re.compile(r"operator-(.+)|viewer-(.+)")
_NAME: Final = re.compile(r"[a-z_][a-z0-9_-]{0,31}")  # as Linux has them; no name of an account of ours is among them
# So long the server keeps in mind who awaits the answer to a question: as long as our commands wait. By itself it would be
# minutes, and gigabytes where somebody asks on and on.
_LOOK: Final = "10s"
_HOSTS: Final = "@"  # begins the list of the hosts, if a person may not act on all


def person_of(name: str) -> str | None:
    """Return whose own key this is; None: it is a service's, or one that people share."""
    found = _PERSON.fullmatch(name)
    return None if found is None else (found[1] or found[2]).partition(_HOSTS)[0]


def person_key(person: str, may: User, hosts: Iterable[str]) -> str:
    """Name the key of a person who may act on these hosts, or on all if none is named. Raises ValueError."""
    if not _NAME.fullmatch(person) or person in set(User):
        raise ValueError(f"{person!r} is no name for a person: write it as a login, in small letters")
    return f"{may}-{person}{_HOSTS if (listed := ','.join(sorted(hosts))) else ''}{listed}"


def is_key(name: str) -> bool:
    """Tell whether a key may have this name."""
    user, dash, whom = name.partition("-")
    if user not in set(User) or not dash:
        return user in set(User) - permissions.PER_HOST
    person, _, hosts = whom.partition(_HOSTS)
    try:
        if user in SERVICES:
            return bool(subjects.host_name(whom))
        return person_key(person, User(user), map(subjects.host_name, hosts.split(",") if hosts else ())) == name
    except ValueError:
        return False


def user_names(hosts: Iterable[str], known: Iterable[str] = ()) -> dict[str, tuple[User, tuple[str, ...]]]:
    """Return every user by the name of its key: who it is, and on which hosts. People are those among the `known` keys."""
    hosts = tuple(hosts)
    found: dict[str, tuple[User, tuple[str, ...]]] = {}
    for user in User:
        if user not in permissions.PER_HOST:
            found[user] = (user, hosts)
        if user in SERVICES:
            found |= {f"{user}-{host}": (user, (host,)) for host in hosts}
    for name in sorted(filter(person_of, known)):
        listed = name.partition(_HOSTS)[2]
        found[name] = (User(name.partition("-")[0]), tuple(listed.split(",")) if listed else hosts)
    return found


def allowed(name: str, hosts: Iterable[str], public_keys: Mapping[str, str]) -> Permissions:
    """Return what the user of this name may do. `public_keys` by the names of `user_names`."""
    user, served = user_names(hosts, public_keys)[name]
    inboxes = [(role, permissions.inbox(public_keys[other])) for other, (role, _) in user_names(served).items()]
    may = permissions.permissions(user, served, own_inbox=permissions.inbox(public_keys[name]), inboxes=inboxes)
    if _HOSTS not in name:
        return may
    of_any_host = subjects.log_level("*", "*")
    return msgspec.structs.replace(may, publish=tuple(subject for subject in may.publish if subject != of_any_host))


def config(hosts: Iterable[str], public_keys: Mapping[str, str]) -> str:
    """Return users.conf: nats-server reads JSON. `public_keys` by the names of `user_names`."""
    hosts = tuple(hosts)
    there, shared = permissions.SERVICES_ACCOUNT, permissions.PEOPLE_ACCOUNT
    users: dict[str, list[Any]] = {there: [], shared: []}
    for name, (user, _) in user_names(hosts, public_keys).items():
        may = allowed(name, hosts, public_keys)
        permitted = {"publish": {"allow": may.publish}, "subscribe": {"allow": may.subscribe}}
        account = person_of(name) or (shared if user in PEOPLE else there)
        users.setdefault(account, []).append({"nkey": public_keys[name], "permissions": permitted})
    crossing = permissions.crossing()
    asked = {
        subject: permissions.among_people(subject)
        for subject in (*crossing.acting, *crossing.looking, *crossing.streamed)
    }
    exports: list[Any] = [{"service": subject} for subject in crossing.acting]
    exports += [{"service": subject, "response_threshold": _LOOK} for subject in crossing.looking]
    exports += [
        {"service": subject, "response_threshold": _LOOK, "response_type": "stream"} for subject in crossing.streamed
    ]
    exports += [{"stream": subject} for subject in crossing.heard]
    # With `share` the server tells the services who asks. That costs as much as a question, so it is left out for those.
    imports: list[Any] = [
        {"service": {"account": there, "subject": subject}, "to": local, "share": subject in crossing.acting}
        for subject, local in asked.items()
    ]
    imports += [{"stream": {"account": there, "subject": subject}} for subject in crossing.heard]
    mappings = {subject: local for subject, local in asked.items() if local != subject}
    accounts: dict[str, Any] = {there: {"jetstream": "enabled", "users": users.pop(there), "exports": exports}}
    accounts |= {name: {"users": own, "imports": imports, "mappings": mappings} for name, own in users.items()}
    return f"{_HEAD}accounts: {msgspec.json.format(msgspec.json.encode(accounts), indent=2).decode()}\n"
