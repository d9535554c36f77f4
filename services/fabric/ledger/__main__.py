"""`python -m holdfast.services.fabric.ledger show|check|rebuild FILE`: inspect and repair a ledger, without NATS.

`holdfast ledger` runs this. Fencing tokens are never shown, because a token gives full control of its lease.
"""

import argparse
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgspec

from holdfast.services.fabric.ledger.entries import LEDGER_VERSION
from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.fabric.ledger.lines import EXIT_CORRUPT, LedgerContents, replay_ledger
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.ledger.storage import LedgerError, LedgerFile
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.files import limits
from holdfast.shared.protocol import to_builtins
from holdfast.shared.runtime import EXIT_UNWRITABLE

# Lost entries may have issued tokens. A rebuilt ledger skips this many, so that no token is used twice (P7).
TOKENS_SKIPPED_ON_REBUILD: Final = 1_000_000
_JSON_ENCODER: Final = msgspec.json.Encoder()


def show_ledger(path: Path, *, as_json: bool) -> int:
    """Print the state that a fabric would load from this ledger."""
    contents = _replay_file(path)
    if as_json:
        _print_json(_summarize_state(contents.state))
    else:
        sys.stdout.writelines(f"{line}\n" for line in _format_state(contents.state))
    return _report_validity_and_exit_code(path, contents)


def check_ledger(path: Path, *, as_json: bool) -> int:
    """Report whether a fabric would start with this ledger."""
    contents = _replay_file(path)
    if as_json:
        summary = {"version": contents.version, "entries": contents.entry_count, "torn_bytes": len(contents.torn_tail)}
        _print_json({**summary, "damaged": _describe_damage(contents)})
    return _report_validity_and_exit_code(path, contents)


def rebuild_ledger(path: Path, *, as_json: bool) -> int:
    """Write a new ledger from the readable entries, and keep the old file. The fabric must not be running."""
    contents = _replay_file(path)
    if not contents.errors_by_offset:
        sys.stdout.write(f"{path} is not damaged; nothing was changed\n")
        return 0
    backup_path = path.with_name(f"{path.name}.damaged")
    path.replace(backup_path)
    state = msgspec.structs.replace(contents.state, last_token=contents.state.last_token + TOKENS_SKIPPED_ON_REBUILD)
    Ledger(LedgerFile(path), state).close()
    if as_json:
        _print_json(
            {
                "kept": _summarize_state(contents.state),
                "lost_lines": len(contents.errors_by_offset),
                "aside": str(backup_path),
            }
        )
        return 0
    sys.stdout.write(
        f"Rebuilt {path} from {contents.entry_count} entries; {len(contents.errors_by_offset)} could not be read. "
        "The damaged file was "
        f"saved as {backup_path}.\nA lease in a lost entry may have left a slot masked: "
        "start the fabric service, then run `holdfast audit`.\n"
    )
    return 0


def _replay_file(path: Path) -> LedgerContents:
    with path.open("rb") as stream:
        data = limits.read_limited(stream, limits.MAX_LEDGER_BYTES)
    limits.check_count(data.count(b"\n"), limits.MAX_LEDGER_LINES, "lines")
    return replay_ledger(path, data)


def _report_validity_and_exit_code(path: Path, contents: LedgerContents) -> int:
    for problem in _describe_damage(contents):
        sys.stderr.write(f"{path}: {problem}\n")
    if contents.errors_by_offset:
        sys.stderr.write("Run `holdfast ledger rebuild` to recover the readable entries.\n")
        return EXIT_CORRUPT
    torn_note = (
        f"; the last {len(contents.torn_tail)} bytes are an incomplete entry and will be moved to a separate file"
        if contents.torn_tail
        else ""
    )
    upgrade_note = f"; it will be upgraded to version {LEDGER_VERSION}" if contents.version < LEDGER_VERSION else ""
    sys.stderr.write(
        f"{path}: valid ledger, version {contents.version}, {contents.entry_count} entries{torn_note}{upgrade_note}\n"
    )
    return 0


def _describe_damage(contents: LedgerContents) -> list[str]:
    return [f"byte {offset}: {error}" for offset, error in contents.errors_by_offset.items()]


def _summarize_state(state: FabricState) -> dict[str, Any]:
    leases = [
        {**to_builtins(lease_state.lease), "token": 0, "closing": lease_state.closing} for lease_state in state.leases
    ]
    return {
        "leases": leases,
        "quarantines": to_builtins(state.quarantines),
        "ended": [to_builtins(ended.retired) for ended in state.ended_leases],
        "pending_masks": [str(record.port) for record in state.list_pending_masks()],
        "functions": len(state.snapshots),
        "edr": to_builtins(state.open_edr_ports),
        "switched_off": to_builtins(state.switched_off_ports),
        "facts_unpublished": len(state.unpublished_events),
    }


def _format_state(state: FabricState) -> list[str]:
    lines = [f"{len(state.snapshots)} functions, {len(state.leases)} open leases, {len(state.quarantines)} quarantines"]
    for lease_state in state.leases:
        lease = lease_state.lease
        closing_note = ", closing" if lease_state.closing else ""
        lines.append(
            f"lease {lease.id} on {lease.port}: {lease.priority.name.lower()}, held by {lease.holder}{closing_note}"
        )
        lines += [f"  masked {slot.port}: saved Slot Control enable bits {slot.enables:#06x}" for slot in lease.slots]
        pending = {name: ports for name, ports in to_builtins(lease.pending_cleanup).items() if ports}
        lines += [
            f"  pending cleanup ({name.replace('_', ' ')}): {', '.join(ports)}" for name, ports in pending.items()
        ]
    lines += [
        f"{quarantine.port} quarantined by lease {quarantine.lease}: {quarantine.why}"
        for quarantine in state.quarantines
    ]
    lines += [f"{record.port} has a pending mask" for record in state.list_pending_masks()]
    return lines


def _print_json(value: Any) -> None:
    sys.stdout.buffer.write(msgspec.json.format(_JSON_ENCODER.encode(value), indent=2) + b"\n")


COMMANDS: Final[dict[str, Callable[..., int]]] = {"show": show_ledger, "check": check_ledger, "rebuild": rebuild_ledger}


def main() -> int:
    """Parse the arguments, run the command, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="holdfast ledger",
        description="Show, check or rebuild the ledger file of the fabric service. Does not need NATS.",
    )
    parser.add_argument("command", choices=COMMANDS)
    parser.add_argument("file", type=Path, help="path of the ledger file (HOLDFAST_LEDGER)")
    parser.add_argument("--json", action="store_true", dest="as_json", help="print JSON instead of text")
    arguments = parser.parse_args()
    try:
        return COMMANDS[arguments.command](arguments.file, as_json=arguments.as_json)
    except LedgerError as error:
        sys.stderr.write(f"{error}\n")
        return error.code
    except limits.LimitError as error:
        sys.stderr.write(f"{arguments.file}: {error}\n")
        return ExitCode.USAGE
    except OSError as error:
        sys.stderr.write(f"{arguments.file}: {error.strerror}\n")
        return EXIT_UNWRITABLE


if __name__ == "__main__":
    sys.exit(main())
