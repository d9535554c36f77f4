"""`holdfast keys add`, `keys revoke` and `keys list` for a hub's directory, where a change takes effect at once."""

from pathlib import Path

import msgspec

from holdfast.shared.base.errors import UsageError
from holdfast.shared.keys import hub_store, key_files, store
from holdfast.shared.keys.users import get_key_owner, make_personal_key_name, select_keys
from holdfast.shared.protocol.routes import User
from holdfast.shared.runtime import new_seed, public_key
from holdfast.shared.terminal.output import print_json, print_status
from holdfast.shared.terminal.rich_output import print_table

from .commands import parse_host_name, read_current_hub, write_and_apply


def add_key(directory: Path, person: str, role: User, hosts: tuple[str, ...]) -> None:
    """Create a personal key, which is valid for `hosts`, or for all if that is empty."""
    with store.lock_directory(directory):
        hub = read_current_hub(directory)
        names = tuple(map(parse_host_name, hosts))
        if unknown := sorted({*names} - {*hub.active_hosts}):
            raise UsageError(f"--hosts: {unknown[0]} has not been added to this hub")
        try:
            key = make_personal_key_name(person, role, names)
        except ValueError as error:
            raise UsageError(str(error)) from error
        file = directory / key_files.get_seed_file_name(key)
        if others := [other.name for other in _find_keys(directory, person) if other != file]:
            raise UsageError(f"{person} has a key: {others[0]}; revoke it first")
        with store.os_errors_as_usage_errors(file):
            if not file.exists():
                for name, content in key_files.render(key, new_seed()).items():
                    store.write_if_changed(directory / name, content, store.MOUNTED_FILE_MODE)
        write_and_apply(directory, hub)
    print_status(f"{file} is the key for {person}, who also needs ca.pem")


def revoke_key(directory: Path, name: str) -> None:
    """Revoke a person's key, or replace a shared one.

    The server is updated even if there is none, in case an earlier attempt was interrupted.
    """
    with store.lock_directory(directory), store.os_errors_as_usage_errors(directory):
        public_keys = hub_store.read_public_keys(directory)
        selected = select_keys(name, public_keys)
        hub = read_current_hub(directory)
        revoked = {*hub.revoked_keys, *(public_keys[key] for key in selected)}
        write_and_apply(directory, msgspec.structs.replace(hub, revoked_keys=tuple(sorted(revoked))))
    if not selected:
        raise UsageError(f"{name} has no key in {directory}")
    file_name = key_files.get_seed_file_name(selected[0])
    is_cluster = len(hub.servers) > 1
    if get_key_owner(selected[0]) is not None:
        print_status(f"{file_name} is revoked{' here; repeat this on the other servers' if is_cluster else ''}")
    elif is_cluster:
        print_status(f"{file_name} has a new key here; copy it to the other servers, and run `holdfast hub init` there")
    else:
        print_status(f"{file_name} has a new key, and the old one is revoked; restart all that use it")


def show_keys(directory: Path, *, as_json: bool) -> None:
    """List the keys of people, and the expiry of the certificate."""
    rows = [{"user": name, "public_key": public_key(seed)} for name, seed in hub_store.read_people(directory).items()]
    server = store.read_certificate_pair(
        directory / hub_store.SERVER_DIRECTORY_NAME, store.SERVER_CERTIFICATE_FILE_NAMES
    )
    if server is None:
        raise UsageError(f"{directory} has no server certificate; `holdfast hub init` creates one")
    expiry = server.certificate.not_valid_after_utc.date().isoformat()
    if as_json:
        print_json(*rows, {"server": server.subject_alt_names, "until": expiry})
        return
    print_table(("USER", "PUBLIC KEY"), [tuple(row.values()) for row in rows])
    print_status(f"server certificate valid until {expiry}: {', '.join(server.subject_alt_names)}")


def _find_keys(directory: Path, person: str) -> list[Path]:
    return [file for file in directory.glob(f"*{store.SEED_FILE_SUFFIX}") if get_key_owner(file.stem) == person]
