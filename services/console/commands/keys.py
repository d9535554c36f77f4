"""`holdfast keys init`, `keys list`, `keys add` and `keys revoke`."""

import contextlib
import datetime as dt
import re
from collections.abc import Iterator
from pathlib import Path
from shlex import quote
from typing import Annotated, Final, Literal

import msgspec

from holdfast.services.console.usage_errors import describe_swapped_values
from holdfast.shared.base.errors import UsageError
from holdfast.shared.keys import hub_store, key_files, store
from holdfast.shared.keys.users import get_key_owner, get_permissions, make_personal_key_name, select_keys
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.routes import User
from holdfast.shared.runtime import new_seed
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_error, print_json, print_status
from holdfast.shared.terminal.parameters import Argument, Option
from holdfast.shared.terminal.rich_output import print_table

from .hub import keys as hub_keys

DEFAULT_HOSTS: Final = ("lab",)
DEFAULT_SERVER_NAMES: Final = ("nats", "nats-1", "nats-2", "nats-3")
_HOSTS_HELP: Final = (
    f"Comma-separated host names. Default: the hosts that already have keys, or {','.join(DEFAULT_HOSTS)}."
)
_NAMES_HELP: Final = (
    "DNS names and addresses of the NATS servers. Default: "
    f"those in the existing certificate, or {','.join(DEFAULT_SERVER_NAMES)}."
)
_SERVER_NAME_REGEX: Final = re.compile(r"[A-Za-z0-9:][A-Za-z0-9.:_-]*")

_ROLE_BY_ACCESS: Final = {"operate": User.OPERATOR, "view": User.VIEWER}
_RESTART_ADVICE: Final = (
    "restart the NATS server (`systemctl restart holdfast-nats`, or its container; or stop and start `holdfast up`)"
)
_RESTART_ALL_ADVICE: Final = (
    "restart the NATS server and all that use this key (`systemctl restart holdfast.target`, or their containers)"
)

DirectoryArgument = Annotated[Path, Argument(help="Key directory.")]
UserNameArgument = Annotated[str, Argument(help="Login name of the user.")]


def init_keys(
    directory: DirectoryArgument,
    hosts: Annotated[str | None, Option(help=_HOSTS_HELP)] = None,
    names: Annotated[str | None, Option(help=_NAMES_HELP)] = None,
    days: Annotated[
        int, Option(min=1, max=3650, help="Validity of the server certificate, in days.")
    ] = store.DEFAULT_VALIDITY_DAYS,
    if_missing: Annotated[
        bool, Option("--if-missing", help="Keep existing keys, and create the missing ones.")
    ] = False,
    force: Annotated[bool, Option("--force", help="Replace all keys. The old ones stop working.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Create the NATS credentials, certificates and permissions.

    Writes an NKey for each service and role, a CA, a server certificate and users.conf. With --if-missing, it checks
    and keeps a server certificate from your own CA.

    Example: holdfast keys init /etc/holdfast/keys --hosts node1,node2
    """
    host_names = _parse_comma_list(hosts, "--hosts")
    server_names = _parse_comma_list(names, "--names")
    _validate_names(host_names, server_names)
    if if_missing and force:
        raise UsageError("--if-missing keeps existing keys and --force replaces them; choose one")
    with store.lock_directory(directory, create=True):
        if hub_store.is_hub_directory(directory):
            raise UsageError(f"{directory} belongs to a hub; `holdfast hub init` completes and renews its keys")
        existing = store.read_keys_to_keep(directory, if_missing=if_missing, force=force, names=server_names)
        now = dt.datetime.now(dt.UTC)
        host_names = host_names or existing.hosts or DEFAULT_HOSTS
        server_names = server_names or existing.server_names or DEFAULT_SERVER_NAMES
        keys = store.generate_missing_keys(existing, host_names, server_names, days, now)
        written = store.write_keys(directory, keys)
    if keys.link_problem:
        print_error(keys.link_problem)
    if keys.foreign is not None and (expiry := keys.foreign.not_valid_after_utc) - now < store.MIN_RENEWAL_MARGIN:
        print_error(f"{directory / 'server.pem'} expires on {expiry.date()}, and only your own CA can renew it")
    if existing.ca is not None and keys.ca is not existing.ca:
        print_error(f"the CA was renewed: replace every copy of {directory / 'ca.pem'}, and {_RESTART_ADVICE}")
    if as_json:
        print_json({"directory": str(directory), "written": written})
    else:
        print_status(f"{directory}: {', '.join(written)}" if written else f"{directory}: all keys are up to date")


def add_key(
    directory: DirectoryArgument,
    name: UserNameArgument,
    may: Annotated[
        Literal["operate", "view"], Option(metavar="operate|view", help="Full or read-only access.")
    ] = "view",
    hosts: Annotated[str | None, Option(help="Comma-separated hosts that the key is valid for. Default: all.")] = None,
) -> None:
    """Create a personal key. Leases and events then record the name of its owner."""
    _check_argument_order(directory, name)
    if hub_store.is_hub_directory(directory):
        hub_keys.add_key(directory, name, _ROLE_BY_ACCESS[may], _parse_comma_list(hosts, "--hosts"))
        return
    with _lock_complete_keys(directory) as keys:
        host_names = _parse_comma_list(hosts, "--hosts")
        if invalid := sorted({*host_names} - {*keys.hosts}):
            raise UsageError(f"--hosts: {invalid[0]} has no keys here; known hosts: {', '.join(keys.hosts)}")
        if existing_names := _find_personal_keys(name, keys):
            raise UsageError(
                f"{name} has a key: {key_files.get_seed_file_name(existing_names[0])}; "
                f"`holdfast keys revoke {quote(str(directory))} {name}` revokes it"
            )
        try:
            key = make_personal_key_name(name, _ROLE_BY_ACCESS[may], host_names)
        except ValueError as error:
            raise UsageError(str(error)) from error
        store.write_keys(directory, msgspec.structs.replace(keys, seed_by_user={**keys.seed_by_user, key: new_seed()}))
    print_status(
        f"{directory / key_files.get_seed_file_name(key)} is the key for {name}, who also needs ca.pem. "
        f"To activate it, {_RESTART_ADVICE}"
    )


def revoke_key(
    directory: DirectoryArgument,
    name: Annotated[str, Argument(help="Login name of a user, or the name of a key, such as operator.nk.")],
) -> None:
    """Revoke a key. A shared key or that of a service is replaced by a new one.

    On a host, the key works until its NATS server is restarted. For a hub that is a cluster, run it on every server.
    """
    _check_argument_order(directory, name)
    if hub_store.is_hub_directory(directory):
        hub_keys.revoke_key(directory, name)
        return
    with _lock_complete_keys(directory) as keys:
        if not (revoked := select_keys(name, keys.seed_by_user)):
            raise UsageError(f"{name} has no key in {directory}; see `holdfast keys list {quote(str(directory))}`")
        seeds = {key: seed for key, seed in keys.seed_by_user.items() if key not in revoked}
        replaced = {key: new_seed() for key in revoked if get_key_owner(key) is None}
        store.write_keys(directory, msgspec.structs.replace(keys, seed_by_user=seeds | replaced))
    file_name = key_files.get_seed_file_name(revoked[0])
    if replaced:
        print_status(f"{file_name} has a new key. The old one keeps working until you {_RESTART_ALL_ADVICE}")
    else:
        print_status(f"{file_name} is revoked, but keeps working until you {_RESTART_ADVICE}")


def _find_personal_keys(person: str, keys: store.KeyDirectoryContents) -> list[str]:
    return [name for name in keys.seed_by_user if get_key_owner(name) == person]


def show_keys(directory: DirectoryArgument, as_json: JsonOption = False) -> None:
    """List the users, their public keys and the expiry of the server certificate."""
    if hub_store.is_hub_directory(directory):
        hub_keys.show_keys(directory, as_json=as_json)
        return
    with _lock_complete_keys(directory) as keys:
        rows = [{"user": name, "public_key": key} for name, key in keys.public_keys().items()]
    assert keys.server_certificate is not None
    expiry = keys.server_certificate.not_valid_after_utc.date().isoformat()
    if as_json:
        print_json(*({**row, "may": get_permissions(row["user"], keys.hosts, keys.public_keys())} for row in rows))
        print_json({"server": keys.server_names, "until": expiry})
        return
    print_table(("USER", "PUBLIC KEY"), [tuple(row.values()) for row in rows])
    print_status(f"server certificate valid until {expiry}: {', '.join(keys.server_names)}")


def _check_argument_order(directory: Path, name: str) -> None:
    """Raise UsageError if the user's name is in the place of the directory."""
    if not directory.exists() and Path(name).is_dir():
        raise UsageError(describe_swapped_values(str(directory), name))


@contextlib.contextmanager
def _lock_complete_keys(directory: Path) -> Iterator[store.KeyDirectoryContents]:
    """Lock and read a key directory. Raises UsageError if it is incomplete."""
    if not store.list_key_files(directory):
        raise UsageError(f"{directory} has no keys; create them with: holdfast keys init {quote(str(directory))}")
    with store.lock_directory(directory):
        keys = store.read_keys(directory)
        if problems := store.find_key_problems(directory, keys, dt.datetime.now(dt.UTC)):
            fix = f"holdfast keys init {quote(str(directory))} --if-missing"
            raise UsageError(f"{directory}: {'; '.join(problems)}. To complete it: {fix}")
        yield keys


def _parse_comma_list(text: str | None, option: str) -> tuple[str, ...]:
    """Parse a comma-separated option; None gives an empty tuple. Raises Failure for an empty list."""
    if text is None:
        return ()
    items = tuple(dict.fromkeys(part.strip() for part in text.split(",") if part.strip()))
    if not items:
        raise UsageError(f"{option} is empty")
    return items


def _validate_names(hosts: tuple[str, ...], servers: tuple[str, ...]) -> None:
    for host in hosts:
        try:
            subjects.validate_host_name(host)
        except ValueError as error:
            raise UsageError(f"--hosts: {error}") from error
    if invalid := [name for name in servers if not _SERVER_NAME_REGEX.fullmatch(name)]:
        raise UsageError(f"--names: {invalid[0]!r} is neither a DNS name nor an IP address")
