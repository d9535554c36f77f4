"""The names that a connection shares with the configuration of its NATS server."""

from typing import Final

HUB_METADATA_KEY: Final = "holdfast_hub"  # in the metadata of a hub's event stream
INBOX_PREFIX: Final = "_INBOX"  # the default of the client library
OPERATORS_ACCOUNT: Final = "PEOPLE"  # the NATS account of the shared operator key


def inbox_prefix(public_key: str) -> str:
    """Return the inbox prefix of the user with this nkey. A credential reveals only its own prefix."""
    return f"{INBOX_PREFIX}.{public_key}"


def jetstream_api(host: str) -> str:
    """Return the prefix under which a hub reaches the JetStream API of a host: that of a domain with its name."""
    return f"$JS.{host}.API"
