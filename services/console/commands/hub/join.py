"""`holdfast join` and `holdfast leave`: link this host's NATS server to a hub, and unlink it."""

import contextlib
import os
import re
import socket
import ssl
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.command.connection import run_coroutine
from holdfast.shared.files.limits import decode_text
from holdfast.shared.health import Assessment, Health
from holdfast.shared.keys import identity, store
from holdfast.shared.keys.formats import decode_document
from holdfast.shared.keys.link import Hardware, HubLink, JoinCredential, fingerprint
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import public_key, wall_clock
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_error, print_json, print_status, read_input_file
from holdfast.shared.terminal.parameters import Argument, Option

from .commands import parse_host_name
from .server import claim_name, run_systemctl

DEFAULT_KEYS: Final = Path("/etc/holdfast/keys")
# The server's user cannot enter the key directory, and perhaps not /etc/holdfast. `keys init` restores either file.
_HUB_CA_FILE_NAME: Final = "hub-ca.pem"  # beside the key directory
_PACKAGED_HUB_CA_FILE: Final = Path("/run/holdfast-hub-ca.pem")
_NATS_UNIT: Final = "holdfast-nats.service"
_PENDING_RESTART_FILE_NAME: Final = ".holdfast-keys-restart"
_CREDENTIAL_LINE: Final = re.compile(r'^\{"host":.*\}(?=\s*$)', re.MULTILINE)
_UNIDENTIFIED_WARNING: Final = (
    "this machine has no readable DMI UUID of its own and no permanent MAC address, so a copy of its disk could take "
    "over its link to the hub; delete the key directory from any image of it"
)

KeysOption = Annotated[Path, Option("--keys", metavar="DIR", help="Key directory of this host's NATS server.")]


def join(
    file: Annotated[Path, Argument(metavar="FILE", help="The output of `holdfast hub add`; - is standard input.")],
    keys: KeysOption = DEFAULT_KEYS,
    as_json: JsonOption = False,
) -> None:
    """Join this host to a hub. The host keeps working whether or not the hub is reachable.

    It checks the credential against the hub, and restarts this host's NATS server if its configuration has changed.
    Open leases survive that. It is safe to repeat.
    """
    credential = _read_credential(file)
    own_name = parse_host_name(os.environ.get("HOLDFAST_HOST") or socket.gethostname())
    if own_name != credential.host:
        advice = (
            f"get its own with `holdfast hub add {own_name}`, or set HOLDFAST_HOST if its services use another name"
        )
        raise Failure(
            ExitCode.POLICY, f"this credential is for {credential.host}, but this host is {own_name}; {advice}"
        )
    found = _read_keys(keys)
    if found.seed_by_user and found.ca is None and found.foreign is None:
        raise UsageError(
            f"{keys} has no CA key, so it is not that of this host's own NATS server. "
            "To move from a central server to a hub, move this directory away, "
            "remove HOLDFAST_NATS_URL from the services' settings, and join again"
        )
    if found.link_problem and (found.link is None or found.link.credential.link_seed == credential.link_seed):
        raise Failure(ExitCode.USAGE if found.link is None else ExitCode.POLICY, found.link_problem)
    machine = identity.read_machine(keys)
    # The hub knows the recorded hardware, to which a network card may have been added since.
    is_repeated = found.active_link is not None and found.active_link.credential.link_seed == credential.link_seed
    hardware, moved_to = _select_recorded_place(found.link if is_repeated else None, machine)
    if not run_coroutine(claim_name(credential, partial(_make_first_summary, keys, own_name, hardware))):
        raise Failure(
            ExitCode.POLICY,
            f"another machine has joined as {own_name}. If this one replaces it or was reinstalled, join with the "
            f"output of `holdfast hub add {own_name} --replace`; otherwise give this one another name",
        )
    ca_file = _PACKAGED_HUB_CA_FILE if keys == DEFAULT_KEYS else keys.absolute().parent / _HUB_CA_FILE_NAME
    link = HubLink(
        credential=credential, ca_file=str(ca_file), machine=machine.id, hardware=hardware, directory=moved_to
    )
    changed = _store_link(keys, link)
    if not (hardware.uuid or hardware.addresses):
        print_error(_UNIDENTIFIED_WARNING)
    if as_json:
        print_json({"host": own_name, "changed": changed})
    print_status(f"{own_name} has {'' if changed else 'already '}joined {credential.servers[0].name}")


def _select_recorded_place(link: HubLink | None, machine: identity.Machine) -> tuple[Hardware, str]:
    """Return the `hardware` and `directory` of a link that is repeated, or those for a new one."""
    return (machine.hardware, "") if link is None else (link.hardware or machine.hardware, link.directory)


def _make_first_summary(keys: Path, host: str, hardware: Hardware) -> HostSummary:
    """Create the host's keys if they are missing, and return a summary that identifies them."""
    ca = store.ensure_keys(keys, host) / store.CA_FILE_NAMES[0]
    waiting = Assessment("host", Health.UNKNOWN, "it has joined, but its monitor has not reported yet")
    return HostSummary(
        at=wall_clock(),
        health=waiting.health,
        problems=(waiting,),
        installation=fingerprint(ca.read_bytes()),
        hardware=hardware.digest,
    )


def leave(keys: KeysOption = DEFAULT_KEYS) -> None:
    """Remove this host's link to its hub. To invalidate the credential too, run `holdfast hub revoke` on the hub."""
    existing = _read_keys(keys)
    if existing.link is None and existing.link_problem:
        raise UsageError(existing.link_problem)
    is_due = existing.link is not None or (keys / _PENDING_RESTART_FILE_NAME).exists()
    has_left = is_due and _store_link(keys, None)
    print_status("this host has left its hub" if has_left else "this host has not joined a hub")


def _read_keys(keys: Path) -> store.KeyDirectoryContents:
    """Read a directory that may not exist yet, but not while another command is half done with it."""
    with store.lock_directory(keys) if store.list_key_files(keys) else contextlib.nullcontext():
        return store.read_keys(keys)


def _store_link(keys: Path, link: HubLink | None) -> bool:
    """Write the link, and restart the server if that is due. Return whether it was.

    A marker says that it is, so that the repetition of an interrupted command still restarts the server.
    """
    pending = keys / _PENDING_RESTART_FILE_NAME
    with store.os_errors_as_usage_errors(pending):
        with store.lock_directory(keys):
            existing = store.read_keys(keys)
            if link != existing.link:
                pending.touch()
            store.write_keys(keys, msgspec.structs.replace(existing, link=link, link_problem=""))
            if not pending.exists():
                return False
        # Without the lock, because the restart runs `keys init`.
        if not (keys == DEFAULT_KEYS and run_systemctl("try-restart", _NATS_UNIT)):
            print_status("restart this host's NATS server, if it is running")
        pending.unlink(missing_ok=True)
    return True


def _read_credential(file: Path) -> JoinCredential:
    name, content = read_input_file(file)
    text = decode_text(content, errors="replace").strip()
    if (line := _CREDENTIAL_LINE.search(text)) and line[0] != text:
        raise UsageError(
            f"{name} has other text around the credential, such as a login banner of ssh; keep only the line that "
            "begins with {"
        )
    try:
        credential = decode_document(name, text.encode(), JoinCredential)
        ssl.create_default_context(cadata=credential.ca)
        public_key(credential.link_seed.encode()), public_key(credential.check_seed.encode())
    except (ValueError, ssl.SSLError, msgspec.DecodeError) as error:
        raise UsageError(
            f"{name} is empty, incomplete or not a credential; create one on the hub with `holdfast hub add HOST`"
        ) from error
    return credential
