"""NATS NKeys: the seed is a user's secret, and the server knows only the public key."""

import secrets
from typing import Final

import nkeys

_SEED_BYTES: Final = 32


def new_seed(key: bytes | None = None) -> bytes:
    """Return the seed of a user, in the encoding of a seed file. `key`: its 32 secret bytes; by default random ones."""
    seed: bytes = nkeys.encode_seed(key or secrets.token_bytes(_SEED_BYTES), nkeys.PREFIX_BYTE_USER)
    return seed


def public_key(seed: bytes) -> str:
    """Return the public key of a user seed. Raises ValueError if it is damaged or not a user seed."""
    try:
        prefix, raw = nkeys.decode_seed(seed)
        reencoded = nkeys.encode_seed(bytes(raw), prefix)  # with the correct checksum
        public: bytes = nkeys.from_seed(bytearray(seed)).public_key
    except (nkeys.NkeysError, ValueError, TypeError) as error:
        raise ValueError("not the seed of an nkey") from error
    if prefix != nkeys.PREFIX_BYTE_USER or reencoded != seed:
        raise ValueError("not the seed of a user")
    return public.decode("ascii")
