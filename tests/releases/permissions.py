"""The NATS permissions that an earlier release wrote for host `lab`, with user names in place of the public keys."""

import lzma
from pathlib import Path
from typing import Final

from holdfast.shared.keys import store

_DIRECTORY: Final = Path(__file__).parent / "users"


def write_permissions(release: str, keys: Path) -> None:
    """Replace the users.conf of a key directory with the one that the release would have written."""
    text = lzma.decompress((_DIRECTORY / f"{release}.conf.xz").read_bytes()).decode()
    for user, key in store.read_keys(keys).public_keys().items():
        text = text.replace(f"<{user}>", key)
    (keys / store.USERS_FILE_NAME).write_text(text)
