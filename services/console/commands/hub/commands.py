"""`holdfast hub init`, `hub add` and `hub revoke`. Each is safe to repeat."""

import contextlib
import re
import secrets
import socket
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from shlex import quote
from typing import Annotated, Final

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.command.connection import run_coroutine
from holdfast.shared.keys import hub_registry, hub_store, store
from holdfast.shared.keys.hub import DEFAULT_PORT, ROUTE_PORT_OFFSET, Hub, JoinedHost
from holdfast.shared.keys.hub_limits import MAX_HISTORY_DAYS, MAX_HISTORY_GB
from holdfast.shared.keys.link import HubServer
from holdfast.shared.protocol import subjects
from holdfast.shared.runtime import wall_clock
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_error, print_json, print_status
from holdfast.shared.terminal.parameters import Argument, Option

from .server import HubUnreachable, apply_configuration, read_registry, run_systemctl

DEFAULT_DIRECTORY: Final = Path("/etc/holdfast/hub")
_DEFAULT_HISTORY_GB: Final = 16
_DEFAULT_HISTORY_DAYS: Final = 90
_SERVER_WAIT_S: Final = 20.0  # for a server that is starting
_CLUSTER_WAIT_S: Final = 60.0  # during an election a request is dropped, so this must allow several timeouts
_SERVER_REGEX: Final = re.compile(
    r"(?:\[(?P<v6>[0-9a-f:]+)\]|(?P<name>[a-z0-9][a-z0-9._-]*))(?::(?P<port>\d+))?", re.IGNORECASE
)
_MAX_PORT: Final = 65535 - ROUTE_PORT_OFFSET
_CLUSTER_SIZES: Final = (1, 3, 5)

DirectoryOption = Annotated[
    Path, Option("--directory", metavar="DIR", help="Directory of the hub's keys and settings.")
]
HostArgument = Annotated[
    str, Argument(metavar="HOST", help="Name of the host. Only its first label is used in subjects.")
]


def init_hub(
    servers: Annotated[
        str | None,
        Argument(
            metavar="NAME[:PORT],...",
            help=f"The name under which hosts reach the hub; three or five for a cluster. Port: {DEFAULT_PORT}.",
        ),
    ] = None,
    member: Annotated[
        int | None,
        Option(min=1, metavar="N", help="In a cluster: which of the names is this machine. Default: by its name."),
    ] = None,
    history_gb: Annotated[
        int | None,
        Option(
            min=1, max=MAX_HISTORY_GB, metavar="GB", help=f"Size limit of the history. Default: {_DEFAULT_HISTORY_GB}."
        ),
    ] = None,
    history_days: Annotated[
        int | None,
        Option(min=1, max=MAX_HISTORY_DAYS, metavar="DAYS", help=f"Retention time. Default: {_DEFAULT_HISTORY_DAYS}."),
    ] = None,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
    as_json: JsonOption = False,
) -> None:
    """Set up a hub, which collects the events of many hosts and relays commands to them.

    With the package it also starts the hub. It listens on PORT for people and `join`, on the next port for hosts, and
    in a cluster on the one after that. Repeat it to change a limit, to renew the certificate, or after an upgrade
    or a restore. Only --history-gb and --history-days lower a limit, which deletes the events beyond it.
    """
    given = None if servers is None else _parse_servers(servers)
    if given is None and not hub_store.is_hub_directory(directory):
        raise UsageError("give the name under which hosts reach this hub: holdfast hub init hub.example.com")
    with store.lock_directory(directory, create=True):
        if is_new := not hub_store.is_hub_directory(directory):
            _require_empty(directory)
        hub = _make_hub(given or ()) if is_new else hub_store.read_hub(directory)
        if given not in {None, hub.servers}:
            if hub.hosts:
                known = ",".join(server.address() for server in hub.servers)
                raise UsageError(
                    f"this hub is {known} in the credentials of its hosts; for other names, set up a new hub"
                )
            hub = msgspec.structs.replace(hub, servers=given)
        options = {"history_gb": history_gb, "history_days": history_days}
        limits = {name: value for name, value in options.items() if value is not None}
        hub = msgspec.structs.replace(hub, member=_choose_member(hub, member), **limits)
        changed = hub_store.write_hub(directory, hub, wall_clock())
        message = _start_and_apply(directory, hub, limits, is_new=is_new)
        changed |= hub_store.read_hub(directory) != hub
    if as_json:
        print_json({"directory": str(directory), "changed": changed})
    print_status(message)


def _require_empty(directory: Path) -> None:
    with store.os_errors_as_usage_errors(directory):
        if other := next((file for file in directory.iterdir() if not file.name.startswith(".")), None):
            raise UsageError(f"{directory} is not the directory of a hub: it contains {other.name}; use an empty one")


def _make_hub(servers: tuple[HubServer, ...]) -> Hub:
    return Hub(
        secret=secrets.token_hex(), servers=servers, history_gb=_DEFAULT_HISTORY_GB, history_days=_DEFAULT_HISTORY_DAYS
    )


def _start_and_apply(directory: Path, hub: Hub, limits: Mapping[str, int], *, is_new: bool) -> str:
    """Start the server if it is the package's, and apply the configuration if it runs. Return what to do next."""
    is_started = directory == DEFAULT_DIRECTORY and run_systemctl("enable", "--now", "holdfast-hub.service")
    is_cluster = len(hub.servers) > 1
    try:
        wait_s = _SERVER_WAIT_S if is_started and not is_cluster else 0.0
        try:
            hub = _catch_up(directory, hub, wait_s)
        except HubUnreachable:
            if not is_cluster:  # a member of a cluster can still reload without a quorum
                raise
        apply_to_server(directory, hub, requested=limits, repairs=True, wait_s=wait_s)
    except HubUnreachable:
        if is_started and not is_cluster:
            raise
        server_directory = quote(str(directory / hub_store.SERVER_DIRECTORY_NAME))
        supervisor = f"{quote(sys.executable)} -m holdfast.services.nats_supervisor STORE_DIR"
        command = f"cd {server_directory} && {supervisor} nats-server -c nats.conf -sd STORE_DIR"
        steps = [] if is_started else [f"start it with `{command}`"]
        # A limit is lowered only by the command that names it.
        options = "".join(f" --{name.replace('_', '-')} {value}" for name, value in limits.items() if not is_new)
        if options or (hub.hosts and not is_cluster):
            steps.append(f"repeat `holdfast hub init{options}`")
        if is_cluster:
            steps.append(f"copy {directory} to the other servers, and run `holdfast hub init` on each")
        return f"The hub is configured. Now {', '.join(steps)}. Then add hosts with `holdfast hub add`."
    settings = quote(str(directory / hub_store.SETTINGS_FILE_NAME))
    return f"The hub is running. Add hosts with `holdfast hub add`, and see them with `. {settings}; holdfast hosts`."


def _catch_up(directory: Path, hub: Hub, wait_s: float = 0.0) -> Hub:
    """Save and report the changes that only the store has, as after a restore. Return the result. Raises Failure."""
    stored = run_coroutine(read_registry(hub, (directory / store.CA_FILE_NAMES[0]).read_text(), wait_s=wait_s))
    if stored is None:
        if hub.hosts:
            print_error(
                f"the hub's store has no list of hosts yet. If {directory} is from a backup, repeat each `hub add`, "
                "`hub revoke` and `keys revoke` since that backup"
            )
        return hub
    if missed := list(hub_registry.describe_missed_changes(hub, hub_store.read_public_keys(directory), stored)):
        print_error(f"{directory} is older than the hub's store, and is updated from it: {'; '.join(missed)}")
    if (merged := hub_registry.merge(hub, stored)) != hub:
        hub_store.write_hub(directory, merged, wall_clock())
    return merged


def read_current_hub(directory: Path) -> Hub:
    """Read a hub in order to change it. The caller must hold the directory's lock. Raises Failure.

    In a cluster the store is ahead whenever another server has run the same command, so only `hub init` catches up.
    """
    hub = hub_store.read_hub(directory)
    if len(hub.servers) == 1:
        with contextlib.suppress(HubUnreachable):  # applying the change reports that
            return _catch_up(directory, hub)
    return hub


def _parse_servers(text: str) -> tuple[HubServer, ...]:
    servers = []
    for part in text.split(","):
        match = _SERVER_REGEX.fullmatch(part.strip())
        if match is None or not 0 < (port := int(match["port"] or DEFAULT_PORT)) <= _MAX_PORT:
            raise UsageError(f"{part!r} is not a server; write a DNS name or an address, with an optional :PORT")
        servers.append(HubServer(match["v6"] or match["name"], port))
    if len(servers) not in _CLUSTER_SIZES or len(set(servers)) < len(servers):
        raise UsageError("name one server, or three or five different ones for a cluster")
    return tuple(servers)


def _choose_member(hub: Hub, given: int | None) -> int:
    """Return the index of this machine among the servers."""
    if given is not None and given > len(hub.servers):
        raise UsageError(f"--member {given}: the hub has only {len(hub.servers)} servers")
    if given is not None or len(hub.servers) == 1:
        return (given or 1) - 1
    own = socket.gethostname().partition(".")[0]
    matching = [index for index, server in enumerate(hub.servers) if server.name.partition(".")[0] == own]
    if len(matching) != 1:  # the stored index may have been copied from another server
        raise UsageError(f"cannot tell which of the servers is this machine ({own}); add --member N, counting from 1")
    return matching[0]


def add_host(
    name: HostArgument,
    replace: Annotated[
        bool, Option("--replace", help="Issue a new credential and disconnect the old one, as after a reinstallation.")
    ] = False,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
) -> None:
    """Add a host to this hub, and print its credential for `holdfast join`.

    The credential is a secret, and is valid for that host alone. Without --replace, a repetition prints the same one.
    Nothing is restarted. In a cluster, run it on every server.
    """
    host = parse_host_name(name)
    with store.lock_directory(_require_hub(directory)):
        hub = read_current_hub(directory)
        if replace and host not in hub.hosts:
            raise Failure(ExitCode.ABSENT, f"there is no host {host} to replace; check the name, or omit --replace")
        entry = hub.hosts.get(host, JoinedHost(full_name=name))
        is_new_machine = replace
        if _is_other_machine(name, entry) and not (replace or entry.is_revoked):
            advice = f"rename one of them, or add --replace if {name} is its successor and should continue its history"
            raise Failure(ExitCode.POLICY, f"the name {host} belongs to {entry.full_name}; {advice}")
        is_new_machine |= entry.is_revoked
        entry = JoinedHost(
            full_name=name if "." in name or is_new_machine else entry.full_name,
            generation=entry.generation + 1 if is_new_machine else entry.generation,
        )
        before = hub
        hub = msgspec.structs.replace(hub, hosts=hub.hosts | {host: entry})
        # A repetition must not skip a generation, or the servers of a cluster would issue different keys.
        write_and_apply(directory, hub, host=host, forget=is_new_machine, on_failure=before)
    print_json(hub.make_credential(host, (directory / store.CA_FILE_NAMES[0]).read_bytes()))


def revoke_host(name: HostArgument, directory: DirectoryOption = DEFAULT_DIRECTORY) -> None:
    """Disconnect a host from this hub, and invalidate its credential.

    Its history stays on the hub, and the host keeps protecting itself. In a cluster, run it on every server.
    """
    host = parse_host_name(name)
    with store.lock_directory(_require_hub(directory)):
        hub = read_current_hub(directory)
        if host not in hub.hosts:
            raise Failure(ExitCode.ABSENT, f"there is no host {host} on this hub; see `holdfast hosts`")
        if _is_other_machine(name, hub.hosts[host]):
            raise Failure(ExitCode.ABSENT, f"{name} is not on this hub; {host} is {hub.hosts[host].full_name}")
        revoked = msgspec.structs.replace(hub.hosts[host], is_revoked=True)
        write_and_apply(
            directory, msgspec.structs.replace(hub, hosts=hub.hosts | {host: revoked}), host=host, forget=True
        )
    print_status(f"{host} is revoked")


def _is_other_machine(name: str, entry: JoinedHost) -> bool:
    """Return whether two names with the same first label are known to differ."""
    return "." in name and "." in entry.full_name and name.lower() != entry.full_name.lower()


def parse_host_name(name: str) -> str:
    """Return the first label of a host name. Raises UsageError."""
    try:
        return subjects.validate_host_name(subjects.short_host_name(name))
    except ValueError as error:
        raise UsageError(str(error)) from error


def _require_hub(directory: Path) -> Path:
    if not hub_store.is_hub_directory(directory):
        raise UsageError(f"{directory} has no hub; run this on the hub, or create one with `holdfast hub init NAME`")
    return directory


def write_and_apply(
    directory: Path, hub: Hub, *, host: str = "", forget: bool = False, on_failure: Hub | None = None
) -> None:
    """Save a change, and apply it to the running server. If that fails, save `on_failure`, if given. Raises Failure."""
    hub_store.write_hub(directory, hub, wall_clock())
    wait_s = _CLUSTER_WAIT_S if len(hub.servers) > 1 else _SERVER_WAIT_S
    try:
        apply_to_server(directory, hub, host=host, forget=forget, wait_s=wait_s)
    except BaseException as error:
        if on_failure is not None:
            hub_store.write_hub(directory, on_failure, wall_clock())
        if not isinstance(error, HubUnreachable):
            raise
        advice = (
            "The change is saved; start the hub, and run `holdfast hub init` to apply all of it"
            if on_failure is None
            else "Nothing is saved; start the hub, and repeat the command"
        )
        raise HubUnreachable(f"{error}. {advice}") from error


def apply_to_server(
    directory: Path,
    hub: Hub,
    *,
    host: str = "",
    forget: bool = False,
    requested: Collection[str] = (),
    repairs: bool = False,
    wait_s: float = 0.0,
) -> None:
    """Make the running server use the directory's configuration, and save any limit that the store has kept.

    The options are those of `apply_configuration`. Raises Failure.
    """
    ca = (directory / store.CA_FILE_NAMES[0]).read_text()
    people = hub_store.read_public_keys(directory)
    applied = run_coroutine(
        apply_configuration(
            hub, ca, people, host=host, forget=forget, requested=requested, repairs=repairs, wait_s=wait_s
        )
    )
    if applied != hub:
        hub_store.write_hub(directory, applied, wall_clock())
