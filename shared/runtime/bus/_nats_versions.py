"""Decide whether a nats-server release can be trusted to identify the sender of a request."""

from typing import Final

from nats.aio.client import ServerVersion

SERVER_UPGRADE_ADVICE: Final = "upgrade nats-server to 2.15.3 or later; until then names are recorded as unverified"
# The first patch release of each series in which a client cannot forge Nats-Request-Info (CVE-2026-33223).
_FIRST_FIXED_PATCH: Final = {(2, 11): 15, (2, 12): 6}


def verifies_requester_identity(version: ServerVersion) -> bool:
    """Return whether only the server can set Nats-Request-Info. A pre-release of the fixed version does not count."""
    series = (version.major, version.minor)
    if series not in _FIRST_FIXED_PATCH:
        return series > max(_FIRST_FIXED_PATCH)
    return version.patch > _FIRST_FIXED_PATCH[series] or (
        version.patch == _FIRST_FIXED_PATCH[series] and not version.prerelease
    )
