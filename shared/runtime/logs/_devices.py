"""Add related addresses to log lines, so that a search for either end of a link finds its whole recovery.

Events name a port or an endpoint, seldom both. The topology supplies the other.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from shared.pcie import Address, AddressError, Topology

DEVICES_MAX: Final = 32  # per line; a root port above a large switch has more

_topologies: Final[dict[str, Callable[[], Topology]]] = {}


def use_topology(host: str, topology: Callable[[], Topology]) -> None:
    """Set where the log finds the current topology of a host. It is called only when a line is written."""
    _topologies[host] = topology


def add_devices(_logger: Any, _method: str, line: dict[str, Any]) -> dict[str, Any]:
    """Add `endpoints` to a line about a port, and `lease_port` to a line whose lease is on a port further up."""
    source = _topologies.get(line.get("host", ""))
    if source is None or "port" not in line:
        return line
    try:
        port, subject = Address.parse(str(line["port"])), Address.parse(str(line.get("function", line["port"])))
    except AddressError:
        return line
    topology, lease = source(), str(line.get("lease"))
    below = (each for each in topology.below(subject) if not each.kind.is_bridge and each.physical is None)
    if endpoints := [str(each.address) for each in islice(below, DEVICES_MAX)]:
        line["endpoints"] = endpoints
    for above in topology.ancestors(port):
        if above.address.token in lease:  # a lease id contains the address of its port
            line["lease_port"] = str(above.address)
    return line
