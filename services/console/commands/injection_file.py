"""`holdfast inject --file`: read a file of injections, check all of them, and then send them in order."""

import os
import tomllib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.client import HostClient, build_injection
from holdfast.shared.examples import RACES_DIRECTORY
from holdfast.shared.files.limits import LimitError, decode_text, parse_toml
from holdfast.shared.pcie import Address, parse_slot_number
from holdfast.shared.protocol.requests import Inject, Injected, Injection, InjectRequest
from holdfast.shared.terminal.output import STDIN_PATH, read_input_file
from holdfast.shared.text.printable import escape_undecodable

_CHANGES_OF_SLOTS: Final = frozenset({Injection.REMOVE, Injection.INSERT, Injection.SWAP, Injection.DRIVER})
_FIELDS_THAT_ADD_FUNCTIONS: Final = frozenset({"vendor", "sriov"})  # a new function must be described in full


class FileEntry(NamedTuple):
    """One `[[inject]]` table. `label` names the file and the table."""

    label: str
    injection: Inject


InjectionFile = Sequence[FileEntry]


def list_races() -> list[str]:
    """Return the names of the race files that come with Holdfast."""
    return sorted(path.name for path in RACES_DIRECTORY.glob("*.toml"))


def read_injection_file(path: Path) -> InjectionFile:
    """Read a file, or the race of that name if there is no such file. Raises Failure, naming the table and field."""
    if path != STDIN_PATH and path.parent == Path() and not os.path.lexists(path):
        race = f"{path.name.removesuffix('.toml')}.toml"
        if race not in list_races():
            name = escape_undecodable(path.name)
            raise UsageError(f"{name} is neither a file nor one of the races that `holdfast inject --help` lists")
        name = race
        content = (RACES_DIRECTORY / race).read_bytes()
    else:
        name, content = read_input_file(path)
    try:
        document = parse_toml(decode_text(content))
    except (UnicodeDecodeError, LimitError, tomllib.TOMLDecodeError) as error:
        raise UsageError(f"{name}: {error}") from error
    tables = document.get("inject")
    if not isinstance(tables, list) or not tables or set(document) != {"inject"}:
        raise UsageError(f"{name} must contain only [[inject]] tables")
    return [_parse_table(table, f"{name}, table {number}") for number, table in enumerate(tables, start=1)]


def _parse_table(table: Any, label: str) -> FileEntry:
    if not isinstance(table, dict):
        raise UsageError(f"{label} is not a table")
    if "dry_run" in table:
        raise UsageError(f"{label}: a file cannot have the field `dry_run`")
    target = table.get("target")
    if not isinstance(target, str) or parse_slot_number(target) is None:
        return FileEntry(label, build_injection(table, label))
    fields = msgspec.structs.asdict(build_injection(table | {"target": "00:00.0"}, label))
    fields["target"] = target  # the receiver resolves the slot
    return FileEntry(label, InjectRequest(**fields))


async def send_injection_file(session: HostClient, file: InjectionFile) -> AsyncIterator[tuple[Inject, Injected]]:
    """Yield each injection with its reply. Raises Failure, naming the table; if it is invalid, before any is sent."""
    unsent = file
    try:
        reply = await _send_entry(session, file[0], dry_run=True)
    except Failure as failure:
        # Releases before 0.9.0 refuse a dry run. If the table itself is malformed, it is refused again below.
        if failure.code is not ExitCode.USAGE:
            raise
    else:
        if reply.dry_run:
            await _check_entries(session, file)
        else:  # release 0.2.0 ignores the field, and has injected the event
            yield file[0].injection, reply
            unsent = file[1:]
    for entry in unsent:
        yield entry.injection, await _send_entry(session, entry)


async def _check_entries(session: HostClient, file: InjectionFile) -> None:
    """Check every table. The present state of a slot counts only until a table changes its card or a driver."""
    changed: list[Address] = []
    extended: list[Address] = []  # where functions are added, which the simulator cannot check yet
    for entry in file:
        injection = entry.injection
        if extended and injection.card:
            continue
        names_slot = isinstance(injection, InjectRequest)
        if not names_slot and await _is_in_slots(session, injection.target, extended):
            continue
        reply = await _send_entry(session, entry, dry_run=True)
        if reply.note and not await _is_in_slots(session, reply.target, changed):
            raise Failure(ExitCode.POLICY, f"{entry.label}: inject {reply.what} {reply.target}: {reply.note}")
        if injection.what in _CHANGES_OF_SLOTS:
            changed.append(reply.target)
        if any(_FIELDS_THAT_ADD_FUNCTIONS & fields.keys() for fields in injection.card.values()):
            extended.append(reply.target)


async def _is_in_slots(session: HostClient, address: Address, others: Sequence[Address]) -> bool:
    """Return whether an address is at or below one of these ports, or the ports of these devices."""
    if not others:
        return False
    if address in others:
        return True
    topology = await session.topology()
    ports = (topology.lease_port(other) for other in others if topology.find(other) is not None)
    return any(port.address == address or port.routes_to(address) for port in ports if port is not None)


async def _send_entry(session: HostClient, entry: FileEntry, *, dry_run: bool = False) -> Injected:
    injection = msgspec.structs.replace(entry.injection, dry_run=True) if dry_run else entry.injection
    try:
        return await session.send_injection(injection)
    except Failure as failure:
        raise Failure(failure.code, f"{entry.label}: {failure}") from failure
