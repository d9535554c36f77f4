"""Read, complete and write a key directory, in such a way that a retry can finish after a crash.

    ca.pem  ca-key.pem           the CA; its key is needed only to reissue the server certificate
    server.pem  server-key.pem   for the NATS servers; if the user's own CA has issued it, no certificate is replaced
    users.conf                   for the NATS servers: the public key and permissions of each user
    <user>.nk                    a user's NKey seed; <user>-<host>.nk for one host, <user>-<name>.nk for one person
    admin.nk                     the only key that may change the event stream
    page.password                the password of the web UI
    link.json                    the link to a hub, if the host has joined one

Each file is replaced atomically. users.conf is written last, so it never lists a key that does not exist. A
command holds `lock_directory` from its first read to its last write.
"""

import codecs
import contextlib
import datetime as dt
import fcntl
import os
import secrets
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509

from holdfast.shared.base.errors import UsageError
from holdfast.shared.files.atomic_file import replace_file
from holdfast.shared.files.limits import decode_text
from holdfast.shared.protocol import permissions
from holdfast.shared.protocol.hub_link import (
    HARDWARE_TAG,
    HOST_TAG,
    NEWER_FORMAT_TAG,
    REFUSED_TAG,
    advise_on_refused_link,
)
from holdfast.shared.runtime import new_seed, public_key

from . import certificates, identity, key_files, users
from .certificates import CertificateWithKey
from .formats import NewerFormat, decode_document
from .link import HubLink

CA_FILE_NAMES: Final = ("ca.pem", "ca-key.pem")
SERVER_CERTIFICATE_FILE_NAMES: Final = ("server.pem", "server-key.pem")
_TLS_FILE_NAMES: Final = (CA_FILE_NAMES[0], *SERVER_CERTIFICATE_FILE_NAMES)  # what the user's own CA provides
_PEM_FILE_NAMES: Final = frozenset({*CA_FILE_NAMES, *SERVER_CERTIFICATE_FILE_NAMES})
USERS_FILE_NAME: Final = "users.conf"
SEED_FILE_SUFFIX: Final = key_files.SEED_FILE_SUFFIX
LINK_FILE_NAME: Final = "link.json"
PASSWORD_FILE_NAME: Final = "page.password"  # noqa: S105 - a file name
_NON_SEED_FILES: Final = _PEM_FILE_NAMES | {USERS_FILE_NAME, PASSWORD_FILE_NAME, LINK_FILE_NAME}
DEFAULT_VALIDITY_DAYS: Final = 825
MIN_RENEWAL_MARGIN: Final = dt.timedelta(days=30)
_GITIGNORE_FILE_NAME: Final = ".gitignore"  # keeps the keys from being committed by accident
_TEMP_FILE_PREFIX: Final = ".holdfast-keys-"  # a crash may leave such a file behind
DIRECTORY_MODE: Final = 0o700
PRIVATE_FILE_MODE: Final = 0o600
_PASSWORD_BYTES: Final = 12
_SERVICES_ADDRESS: Final = "127.0.0.1"  # in the default HOLDFAST_NATS_URL
_FOREIGN_CA_ADVICE: Final = (
    "With your own CA, put its certificate in ca.pem, the server's certificate and any intermediate ones in "
    "server.pem, and the server's key in server-key.pem, all in PEM format"
)
# World-readable, but only the directory's owner can reach the files. Compose bind-mounts each secret, bypassing the
# directory, into a container that runs as another user, and neither compose nor the engine changes its mode.
MOUNTED_FILE_MODE: Final = 0o644


class KeyDirectoryContents(msgspec.Struct, frozen=True):
    """The contents of a key directory. `ca` and `server` are None if they are missing or invalid.

    `link_problem` says why link.json is not used. If its format is too new, `link` is None. `foreign` is a server
    certificate that Holdfast cannot renew, and takes the place of `ca` and `server`.
    """

    hosts: tuple[str, ...]
    seed_by_user: dict[str, bytes]
    ca: CertificateWithKey | None = None
    server: CertificateWithKey | None = None
    password: bytes = b""
    link: HubLink | None = None
    link_problem: str = ""
    foreign: x509.Certificate | None = None

    @property
    def server_certificate(self) -> x509.Certificate | None:
        """The certificate of the NATS servers, whichever CA has issued it."""
        return self.foreign or (self.server and self.server.certificate)

    @property
    def server_names(self) -> tuple[str, ...]:
        """The DNS names and IP addresses in that certificate."""
        return () if self.server_certificate is None else certificates.list_alt_names(self.server_certificate)

    @property
    def active_link(self) -> HubLink | None:
        """The link, unless it was copied from another machine, which would then be cut off from the hub."""
        return None if self.link_problem else self.link

    def render_users_config(self) -> bytes:
        """Return the content of users.conf."""
        return users.render_users_config(self.hosts, self.public_keys(), self.active_link, self._list_tags()).encode()

    def _list_tags(self) -> tuple[str, ...]:
        if self.link is None:
            return (NEWER_FORMAT_TAG,) if self.link_problem else ()
        host = f"{HOST_TAG}{self.link.credential.host}"
        if self.link_problem:
            return host, REFUSED_TAG
        return (host,) if self.link.hardware is None else (host, f"{HARDWARE_TAG}{self.link.hardware.digest}")

    def public_keys(self) -> dict[str, str]:
        """Return the public key of every user."""
        return {name: public_key(seed) for name, seed in self.seed_by_user.items()}


@contextlib.contextmanager
def lock_directory(directory: Path, *, create: bool = False) -> Iterator[None]:
    """Wait for other commands on the directory of a host or a hub. The lock is not reentrant. Raises UsageError.

    Otherwise the later write would undo the earlier one (test_concurrent_changes_of_keys_all_take_effect).
    """
    with os_errors_as_usage_errors(directory):
        if create:
            directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def list_key_files(directory: Path) -> tuple[str, ...]:
    """Return the names of the files in the directory that belong to a key set."""
    return tuple(filter(_is_key_file, _list_directory(directory)))


def list_foreign_files(directory: Path) -> tuple[str, ...]:
    """Return the names of the files in the directory that `keys init` did not create."""
    others = (name for name in _list_directory(directory) if not _is_key_file(name) and name != _GITIGNORE_FILE_NAME)
    return tuple(name for name in others if not name.startswith(_TEMP_FILE_PREFIX))


def read_keys(directory: Path) -> KeyDirectoryContents:
    """Read a key directory. An incomplete or mismatched certificate pair counts as missing. Raises Failure."""
    with os_errors_as_usage_errors(directory):
        files = (directory / name for name in list_key_files(directory) if name.endswith(SEED_FILE_SUFFIX))
        seeds = {key_files.read_name(file): read_seed(file) for file in files}
    per_host = tuple(f"{user}-" for user in permissions.PER_HOST_USERS)
    hosts = {name.partition("-")[2] for name in seeds if name.startswith(per_host)}
    ca = read_certificate_pair(directory, CA_FILE_NAMES)
    server = read_certificate_pair(directory, SERVER_CERTIFICATE_FILE_NAMES)
    is_renewable = ca is not None and server is not None and ca.is_issuer_of(server)
    with os_errors_as_usage_errors(directory):
        server_file = directory / SERVER_CERTIFICATE_FILE_NAMES[0]
        foreign = None if is_renewable else certificates.read_foreign_certificate(server_file)
        password = (
            (directory / PASSWORD_FILE_NAME).read_bytes().strip() if (directory / PASSWORD_FILE_NAME).exists() else b""
        )
    if foreign is not None:
        ca = None
    if not is_renewable:
        server = None
    return KeyDirectoryContents(tuple(sorted(hosts)), seeds, ca, server, password, *_read_link(directory), foreign)


def generate_missing_keys(
    existing: KeyDirectoryContents, hosts: Iterable[str], names: Iterable[str], days: int, now: dt.datetime
) -> KeyDirectoryContents:
    """Return `existing` plus the missing seeds for `hosts` and a valid server certificate for `names`."""
    hosts = tuple(sorted({*existing.hosts, *hosts}))
    key_names = users.list_key_names(hosts, existing.seed_by_user)
    seeds = {name: existing.seed_by_user.get(name) or new_seed() for name in key_names}
    keys = msgspec.structs.replace(
        existing, hosts=hosts, seed_by_user=seeds, password=existing.password or make_password()
    )
    if existing.foreign is not None:
        return keys
    ca = existing.ca or certificates.create_ca(now)
    server = existing.server
    server_names = tuple(dict.fromkeys((*existing.server_names, *names)))
    renewal_margin = max(MIN_RENEWAL_MARGIN, dt.timedelta(days=days / 4))  # a running server keeps its old certificate
    # An operator's own CA may have been issued by another, which a self-signed certificate would not replace.
    if ca.is_issuer_of(ca) and (ca.starts_after(now) or ca.expires_within(renewal_margin, now)):
        ca = certificates.renew_ca(ca, now)
    if (
        server is None
        or set(server_names) - set(server.subject_alt_names)
        or server.starts_after(now)
        or server.expires_within(renewal_margin, now)
    ):
        server = certificates.create_server_certificate(ca, server_names, now, days)
    return msgspec.structs.replace(keys, ca=ca, server=server)


def make_password() -> bytes:
    """Return a new password for the web UI."""
    return secrets.token_urlsafe(_PASSWORD_BYTES).encode()


def _render_certificates(directory: Path, keys: KeyDirectoryContents) -> dict[str, tuple[bytes, int]]:
    """Return the content and mode of each PEM file that is to be written."""
    if keys.foreign is not None:  # containers must be able to read them; a link belongs to the tool that renews them
        files = (directory / name for name in _TLS_FILE_NAMES if not (directory / name).is_symlink())
        with os_errors_as_usage_errors(directory):
            return {file.name: (file.read_bytes().removeprefix(codecs.BOM_UTF8), MOUNTED_FILE_MODE) for file in files}
    assert keys.ca is not None
    assert keys.server is not None
    return {
        CA_FILE_NAMES[1]: (keys.ca.key_pem, PRIVATE_FILE_MODE),
        CA_FILE_NAMES[0]: (keys.ca.certificate_pem, MOUNTED_FILE_MODE),
        SERVER_CERTIFICATE_FILE_NAMES[1]: (keys.server.key_pem, MOUNTED_FILE_MODE),
        SERVER_CERTIFICATE_FILE_NAMES[0]: (keys.server.certificate_pem, MOUNTED_FILE_MODE),
    }


def write_keys(directory: Path, keys: KeyDirectoryContents) -> tuple[str, ...]:
    """Write the files that differ, and delete the seeds of removed users. Return the names of all changed files."""
    files = {
        **_render_certificates(directory, keys),
        **{name: (content, MOUNTED_FILE_MODE) for name, content in key_files.render_all(keys.seed_by_user).items()},
        **({PASSWORD_FILE_NAME: (keys.password + b"\n", MOUNTED_FILE_MODE)} if keys.password else {}),
        **({LINK_FILE_NAME: (msgspec.json.encode(keys.link), PRIVATE_FILE_MODE)} if keys.active_link else {}),
        USERS_FILE_NAME: (keys.render_users_config(), MOUNTED_FILE_MODE),
    }
    with os_errors_as_usage_errors(directory):
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(DIRECTORY_MODE)
        if not (directory / _GITIGNORE_FILE_NAME).exists():
            write_if_changed(directory / _GITIGNORE_FILE_NAME, b"*\n", MOUNTED_FILE_MODE)
        if (link := keys.active_link) is not None:  # nats-server does not start without it
            write_if_changed(Path(link.ca_file), link.credential.ca.encode(), MOUNTED_FILE_MODE)
        changed = [name for name, (text, mode) in files.items() if write_if_changed(directory / name, text, mode)]
        for name in list_key_files(directory):
            if name not in {*files, *_PEM_FILE_NAMES} and not (name == LINK_FILE_NAME and keys.link_problem):
                (directory / name).unlink()
                changed.append(name)
    return tuple(changed)


def ensure_keys(directory: Path, host: str) -> Path:
    """Create any keys that a local NATS server and `host` still lack. Return the directory."""
    with lock_directory(directory, create=True):
        existing = read_keys_to_keep(directory, if_missing=True, force=False)
        now = dt.datetime.now(dt.UTC)
        write_keys(directory, generate_missing_keys(existing, (host,), (), DEFAULT_VALIDITY_DAYS, now))
    return directory


def read_keys_to_keep(
    directory: Path, *, if_missing: bool, force: bool, names: Iterable[str] = ()
) -> KeyDirectoryContents:
    """Return the existing keys to keep. Raises UsageError if the options allow neither completing nor replacing.

    `names`: further ones that a certificate from the user's own CA must have.
    """
    existing_names = list_key_files(directory)
    if not existing_names and (others := list_foreign_files(directory)):
        raise UsageError(f"{directory} is not a key directory: it contains {others[0]}; use an empty or new directory")
    if existing_names and not (if_missing or force):
        raise UsageError(f"{directory} already has keys; --if-missing completes them, --force replaces them")
    if not if_missing:
        return KeyDirectoryContents((), {}, None, None, b"", *_read_link(directory))
    existing = read_keys(directory)
    if existing.foreign is not None:
        if problem := _find_foreign_certificate_problem(directory, (_SERVICES_ADDRESS, *names)):
            raise UsageError(f"{directory}: {problem}; nothing was changed. {_FOREIGN_CA_ADVICE}")
    elif existing.ca is None:
        with os_errors_as_usage_errors(directory):
            has_foreign_ca = certificates.read_foreign_certificate(directory / CA_FILE_NAMES[0]) is not None
        if has_foreign_ca:
            raise UsageError(f"{directory}: ca.pem is not Holdfast's; nothing was changed. {_FOREIGN_CA_ADVICE}")
        if existing.seed_by_user:  # every client would need the new CA
            missing = " and ".join(CA_FILE_NAMES)
            raise UsageError(f"{directory}: {missing} are missing or do not match; restore them, or use --force")
    return existing


def _find_foreign_certificate_problem(directory: Path, names: Iterable[str] = ()) -> str | None:
    ca, certificate, key = (directory / name for name in _TLS_FILE_NAMES)
    if problem := certificates.find_handshake_problem(ca, certificate, key):
        return problem
    missing = [name for name in dict.fromkeys(names) if certificates.find_handshake_problem(ca, certificate, key, name)]
    if not missing:
        return None
    return (
        f"{certificate.name} is from your own CA, and lacks {', '.join(missing)}. Have a new one issued with that as a "
        f"subject alternative name; the services connect to the IP address {_SERVICES_ADDRESS}"
    )


def _list_certificate_problems(directory: Path, keys: KeyDirectoryContents, now: dt.datetime) -> Iterator[str]:
    if keys.foreign is not None:
        if problem := _find_foreign_certificate_problem(directory):
            yield problem
        return
    for pair, (name, _) in ((keys.ca, CA_FILE_NAMES), (keys.server, SERVER_CERTIFICATE_FILE_NAMES)):
        if pair is None:
            yield f"{name} or its private key is missing, or they do not match"
        elif pair.expires_within(dt.timedelta(), now):
            yield f"{name} has expired"
        elif pair.starts_after(now):
            yield f"{name} is not valid yet: the clock is wrong, or was when it was made"


def find_key_problems(directory: Path, keys: KeyDirectoryContents, now: dt.datetime) -> list[str]:
    """Return one line for each problem that makes these keys unusable."""
    missing = (name for name in users.list_key_names(keys.hosts) if name not in keys.seed_by_user)
    problems = [f"{name}{SEED_FILE_SUFFIX} is missing" for name in missing]
    if not keys.hosts:
        problems.append("no host has keys")
    problems += _list_certificate_problems(directory, keys, now)
    if USERS_FILE_NAME not in list_key_files(directory):
        problems.append(f"{USERS_FILE_NAME} is missing")
    elif not problems and (directory / USERS_FILE_NAME).read_bytes() != keys.render_users_config():
        problems.append(f"{USERS_FILE_NAME} is out of date: the keys or the Holdfast version have changed")
    return problems


def _read_link(directory: Path) -> tuple[HubLink | None, str]:
    """Return the link, and why it is not to be used. That is no error: the host's NATS server must start without it."""
    file = directory / LINK_FILE_NAME
    with os_errors_as_usage_errors(file):
        if not file.exists():
            return None, ""
        try:
            link = decode_document(file, file.read_bytes(), HubLink)
        except NewerFormat as error:
            return None, f"the link to the hub is not used: {error}"
        except msgspec.DecodeError as error:
            raise UsageError(f"{file}: {error}; delete it, and run `holdfast join` again") from error
    machine = identity.read_machine(directory)
    host = link.credential.host
    if difference := identity.find_difference(link, machine) or identity.find_original(link, file):
        cause = f"{directory} was copied from another machine, {host}, or the hardware has changed ({difference})"
        return link, f"{cause}, so its link to the hub is not used. {advise_on_refused_link(host)}"
    hardware = link.hardware or machine.hardware
    location = machine.hardware.directory
    moved_to = "" if location == hardware.directory else location
    return msgspec.structs.replace(link, hardware=hardware, directory=moved_to), ""


def _list_directory(directory: Path) -> list[str]:
    with os_errors_as_usage_errors(directory):
        return sorted(file.name for file in directory.iterdir()) if directory.exists() else []


def _is_key_file(name: str) -> bool:
    return name in _NON_SEED_FILES or (
        name.endswith((SEED_FILE_SUFFIX, key_files.NAME_FILE_SUFFIX))
        and users.is_valid_key_name(name.rpartition(".")[0])
    )


def read_seed(file: Path) -> bytes:
    """Read the seed of a user. Raises UsageError."""
    with os_errors_as_usage_errors(file):
        seed = decode_text(file.read_bytes(), errors="replace").strip().encode()
    try:
        public_key(seed)
    except ValueError as error:
        raise UsageError(
            f"{file}: {error}; delete it and run `holdfast keys init` with --if-missing, or use --force"
        ) from error
    return seed


def read_certificate_pair(directory: Path, names: tuple[str, str]) -> CertificateWithKey | None:
    """Read a certificate and its key. Return None if one is missing, or they do not match."""
    certificate, key = (directory / name for name in names)
    if not certificate.exists() or not key.exists():
        return None
    with os_errors_as_usage_errors(directory):
        try:
            return CertificateWithKey.from_pem(certificate.read_bytes(), key.read_bytes())
        except ValueError:
            return None


def write_if_changed(file: Path, text: bytes, mode: int) -> bool:
    """Atomically replace the file if its content or mode differs. Return whether it was written.

    A further final newline is no difference. Earlier releases wrote one after each seed, and
    those keys have not changed.
    """
    if file.exists() and file.read_bytes() in {text, text + b"\n"} and file.stat().st_mode & 0o777 == mode:
        return False
    replace_file(file, text, mode=mode, sync=True, draft=file.with_name(_TEMP_FILE_PREFIX + os.urandom(8).hex()))
    return True


@contextlib.contextmanager
def os_errors_as_usage_errors(path: Path) -> Iterator[None]:
    """Turn an OSError into a UsageError that names the file."""
    try:
        yield
    except OSError as error:
        raise UsageError(f"{error.filename or path}: {error.strerror}") from error
