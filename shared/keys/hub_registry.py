"""The copy of a hub's hosts and revocations that its store keeps, so that an old backup cannot undo them. No I/O.

Both only grow: a host's generation rises, and a revocation is final for its generation or key. Two copies are therefore
merged without knowing which is the later one. The copy has no secret.
"""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from holdfast.shared.protocol.routes import HUMAN_USERS

from .formats import FORMAT
from .hub import SYSTEM_ACCOUNT, Hub, JoinedHost
from .link import fingerprint

STREAM_NAME: Final = "HUB_REGISTRY"  # in the account of the summaries, whose API no host or person can reach
SUBJECT: Final = "registry"


class Registry(msgspec.Struct, frozen=True, kw_only=True):
    """`people` has the public key of each person's key, by its name, as of the last change.

    `owner` is a fingerprint of the hub that wrote it. A store may outlive its hub.
    """

    owner: str = ""
    hosts: dict[str, JoinedHost] = {}
    revoked_keys: tuple[str, ...] = ()
    people: dict[str, str] = {}
    format: int = FORMAT


def identify(hub: Hub) -> str:
    """Return the `owner` of this hub's registry."""
    return fingerprint(hub.derive_seed(SYSTEM_ACCOUNT))


def displaced_subject(owner: str) -> str:
    """Return where a hub's registry is kept once a new hub uses its store, in case its backup is restored after all."""
    return f"{SUBJECT}.{owner}"


def merge(hub: Hub, stored: Registry) -> Hub:
    """Return the hub with the changes that only the store has."""
    later = {name: host for name, host in stored.hosts.items() if _is_later(host, hub.hosts.get(name))}
    revoked_keys = tuple(sorted({*hub.revoked_keys, *stored.revoked_keys}))
    return msgspec.structs.replace(hub, hosts=hub.hosts | later, revoked_keys=revoked_keys)


def update(stored: Registry, hub: Hub, people: Mapping[str, str]) -> Registry:
    """Return the registry with the changes of this hub."""
    merged = merge(hub, stored)
    return Registry(owner=identify(hub), hosts=merged.hosts, revoked_keys=merged.revoked_keys, people=dict(people))


def describe_missed_changes(hub: Hub, people: Mapping[str, str], stored: Registry) -> Iterator[str]:
    """Yield a line for each change that only the store has."""
    for name, host in sorted(stored.hosts.items()):
        if _is_later(host, hub.hosts.get(name)):
            yield f"host {name} stays revoked" if host.is_revoked else f"host {name} keeps its current credential"
    revoked = {*hub.revoked_keys, *stored.revoked_keys}
    yield from (f"key {name} stays revoked" for name, key in people.items() if key in revoked)
    for name, key in people.items():  # a release without this registry recorded no revocation of a key
        if key not in revoked and key not in stored.people.values() and name not in HUMAN_USERS:
            yield f"key {name} works, but is not in the store's list; if it was revoked, repeat `holdfast keys revoke`"
    for name, key in stored.people.items():
        if key not in revoked and people.get(name) != key and name not in HUMAN_USERS:
            yield f"key {name} has no file here, and does not work; copy the file back, or repeat `holdfast keys add`"


def _is_later(host: JoinedHost, other: JoinedHost | None) -> bool:
    return other is None or (host.generation, host.is_revoked) > (other.generation, other.is_revoked)
