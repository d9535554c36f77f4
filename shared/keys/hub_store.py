"""Read and write the directory of a hub.

hub.json                 the secret from which the keys of hosts are derived, the servers, and the hosts
ca.pem  ca-key.pem       the CA
operator.nk  viewer.nk   shared keys for people; operator-NAME.nk for one person
page.password            the password of the web UI
operator.env             the settings with which `holdfast` connects as operator
server/                  all that nats-server reads: nats.conf and its certificate
"""

import datetime as dt
import shlex
from pathlib import Path
from typing import Final

import msgspec

from holdfast.shared.base.errors import UsageError
from holdfast.shared.protocol.routes import HUMAN_USERS
from holdfast.shared.runtime import new_seed, public_key

from . import certificates, key_files, store, users
from .formats import decode_document
from .hub import Hub, render_server_config

SERVER_DIRECTORY_NAME: Final = "server"
SETTINGS_FILE_NAME: Final = "operator.env"
_STATE_FILE_NAME: Final = "hub.json"
_SERVER_DIRECTORY_MODE: Final = 0o755  # the server runs as another user, and sees only this directory
_CLOCK_TOLERANCE: Final = dt.timedelta(days=2)  # a host whose clock is hours off must still connect, and be reported
_CA_VALIDITY_DAYS: Final = 40 * 365  # it is in the credential of every host, so it cannot be renewed


def is_hub_directory(directory: Path) -> bool:
    """Return whether `hub init` has written this directory."""
    with store.os_errors_as_usage_errors(directory):
        return (directory / _STATE_FILE_NAME).exists()


def read_hub(directory: Path) -> Hub:
    """Read the state of a hub. Raises UsageError."""
    file = directory / _STATE_FILE_NAME
    with store.os_errors_as_usage_errors(file):
        try:
            return decode_document(file, file.read_bytes(), Hub)
        except msgspec.DecodeError as error:
            raise UsageError(f"{file}: {error}; restore it from a backup") from error


def read_people(directory: Path) -> dict[str, bytes]:
    """Return the seed of each shared and personal key, by its name."""
    with store.os_errors_as_usage_errors(directory):
        files = {key_files.read_name(file): file for file in sorted(directory.glob(f"*{store.SEED_FILE_SUFFIX}"))}
    return {
        name: store.read_seed(file)
        for name, file in files.items()
        if name in HUMAN_USERS or (users.get_key_owner(name) and users.is_valid_key_name(name))
    }


def read_public_keys(directory: Path) -> dict[str, str]:
    """Return the public key of each shared and personal key, by its name."""
    return {name: public_key(seed) for name, seed in read_people(directory).items()}


def write_hub(directory: Path, hub: Hub, now: dt.datetime, days: int = certificates.CA_VALIDITY_DAYS) -> bool:
    """Write a hub, with the keys that it lacks, and renew its certificate if that is due.

    Return whether a file changed.
    """
    server_directory = directory / SERVER_DIRECTORY_NAME
    private = store.PRIVATE_FILE_MODE
    mounted = store.MOUNTED_FILE_MODE
    ca = store.read_certificate_pair(directory, store.CA_FILE_NAMES)
    if ca is None and hub.hosts:
        raise UsageError(f"{directory}: ca.pem or ca-key.pem is missing or damaged; restore them from a backup")
    ca = ca or certificates.create_ca(now - _CLOCK_TOLERANCE, _CA_VALIDITY_DAYS)
    names = [server.name for server in hub.servers]
    server = store.read_certificate_pair(server_directory, store.SERVER_CERTIFICATE_FILE_NAMES)
    is_usable = server is not None and ca.is_issuer_of(server) and {*names} <= {*server.subject_alt_names}
    if server is None or not is_usable or server.expires_within(store.MIN_RENEWAL_MARGIN, now):
        server = certificates.create_server_certificate(ca, names, now - _CLOCK_TOLERANCE, days + _CLOCK_TOLERANCE.days)
    _delete_revoked_keys(directory, hub)
    people = {str(user): new_seed() for user in HUMAN_USERS} | read_people(directory)
    public_keys = {name: public_key(seed) for name, seed in people.items()}
    with store.os_errors_as_usage_errors(directory):
        password = directory / store.PASSWORD_FILE_NAME
        files = {
            directory / _STATE_FILE_NAME: (msgspec.json.format(msgspec.json.encode(hub)), private),
            directory / store.CA_FILE_NAMES[1]: (ca.key_pem, private),
            directory / store.CA_FILE_NAMES[0]: (ca.certificate_pem, mounted),
            **{directory / name: (content, mounted) for name, content in key_files.render_all(people).items()},
            password: (password.read_bytes() if password.exists() else store.make_password() + b"\n", mounted),
            directory / SETTINGS_FILE_NAME: (_render_settings(directory, hub), mounted),
            server_directory / store.CA_FILE_NAMES[0]: (ca.certificate_pem, mounted),
            server_directory / store.SERVER_CERTIFICATE_FILE_NAMES[1]: (server.key_pem, mounted),
            server_directory / store.SERVER_CERTIFICATE_FILE_NAMES[0]: (server.certificate_pem, mounted),
            server_directory / "nats.conf": (render_server_config(hub, public_keys).encode(), mounted),
        }
        directory.chmod(store.DIRECTORY_MODE)
        server_directory.mkdir(exist_ok=True)
        server_directory.chmod(_SERVER_DIRECTORY_MODE)
        written = [file for file, (content, mode) in files.items() if store.write_if_changed(file, content, mode)]
    return bool(written)


def _delete_revoked_keys(directory: Path, hub: Hub) -> None:
    with store.os_errors_as_usage_errors(directory):
        for name, key in read_public_keys(directory).items():
            if key in hub.revoked_keys:
                for file_name in key_files.render(name, b""):
                    (directory / file_name).unlink(missing_ok=True)


def _render_settings(directory: Path, hub: Hub) -> bytes:
    settings = {
        "HOLDFAST_NATS_URL": ",".join(f"tls://{server.address()}" for server in hub.servers),
        "HOLDFAST_NATS_CREDENTIAL": directory.absolute() / f"operator{store.SEED_FILE_SUFFIX}",
        "HOLDFAST_NATS_CA": directory.absolute() / store.CA_FILE_NAMES[0],
    }
    return "".join(f"export {name}={shlex.quote(str(value))}\n" for name, value in settings.items()).encode()
