"""How a host's NATS server reports its link to a hub, and the remedies for a link that does not work.

Only root can read link.json. Clients therefore query the server: it reports the number of leaf node connections of an
account, together with its own tags, which users.conf sets.
"""

from typing import Final

STATISTICS_API: Final = "$SYS.REQ.ACCOUNT.PING.STATZ"
STATE_SUBJECT: Final = "holdfast.server.link"  # the name of that API in the accounts of people and of the monitor
HOST_TAG: Final = "holdfast-joined-as:"
HARDWARE_TAG: Final = "holdfast-hardware:"
REFUSED_TAG: Final = "holdfast-link-refused"
NEWER_FORMAT_TAG: Final = "holdfast-link-newer"


def advise_on_refused_link(host: str) -> str:
    """Return the remedies for a link that another machine has made under the name `host`."""
    return (
        "If a network driver was loaded late, run `systemctl restart holdfast-nats`. "
        f"If this is {host} with new hardware, join with the output of `holdfast hub add {host} --replace`. "
        "If it is a clone, delete its keys and its data, and join it under its own name; see docs/fleet.md"
    )


def describe_rename(joined_as: str, host: str) -> str:
    """Return the problem of a host that has another name than its link, with the remedy."""
    return (
        f"{host} has joined its hub as {joined_as}, so the hub gets no health from it; join with the output of "
        f"`holdfast hub add {host}`, and run `holdfast hub revoke {joined_as}` on the hub"
    )
