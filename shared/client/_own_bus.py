"""A bus that `holdfast up` keeps for root: where its keys are, so that root's commands find them by themselves.

A link beside the fabric's lock is named after the port and leads to the keys. While it is there, whoever answers at that port
without them is not believed.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from shlex import quote
from typing import Final
from urllib.parse import urlsplit

import msgspec

from shared.runtime import Settings
from shared.target import Credentials

_HERE: Final = ("127.0.0.1", "localhost")
# Of services that a package has installed: only they close the folder of the link.
_PACKAGED: Final = Path("/etc/holdfast/keys")


@contextlib.contextmanager
def kept_for_root(url: str, keys: Path | None) -> Iterator[None]:
    """Inside, commands find the keys of the bus at `url`. Without keys, forget those of one that was killed."""
    link = _link(url)
    with contextlib.suppress(FileNotFoundError, PermissionError):
        link.unlink()
    if keys is None:
        yield
        return
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(keys.absolute())
    try:
        yield
    finally:
        link.unlink(missing_ok=True)


def found(url: str, said: Credentials) -> Credentials:
    """Return the credentials of this host's operator, where the command was told none and may read them."""
    link = _link(url)
    if said.seed is not None or not os.access(link / "operator.nk", os.R_OK):
        return said
    return msgspec.structs.replace(said, seed=link / "operator.nk", authority=link / "ca.pem", tls="on")


def advice(url: str, said: Credentials) -> str | None:
    """Say what to do for somebody without a key, if the bus is kept for root."""
    if said.seed is not None or found(url, said) != said:
        return None
    try:
        keys = _link(url).readlink()
    except PermissionError:
        keys = _PACKAGED
    except OSError:
        return None
    add = f"holdfast keys add {quote(str(keys))} NAME"
    return f"NATS at {url} requires a key; run as root, or have root create a key for you with `{add}`"


def _link(url: str) -> Path:
    parts = urlsplit(url)
    port = parts.port if parts.hostname in _HERE and "," not in url else None
    return Path(os.environ.get("HOLDFAST_RUN_DIR", Settings().run_dir)) / f"bus-{port}"
