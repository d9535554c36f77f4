"""Answer topology requests with only the parts that are needed. A large host's topology exceeds a megabyte."""

import hashlib
from collections.abc import Collection, Mapping

import msgspec

from holdfast.shared.pcie import Address, AddressError, Topology
from holdfast.shared.protocol import encode
from holdfast.shared.protocol.fabric import GetTopology, HostTopology


class TopologyReplyFilter:
    """Narrows topology replies, and caches the version hash of the current topology."""

    def __init__(self) -> None:
        self._topology: Topology | None = None
        self._version = ""

    def narrow_reply(self, reply: HostTopology, request: GetTopology) -> HostTopology:
        """Return only the requested subtrees, or no functions at all if the requester's copy is current."""
        if request.only_trees_of is not msgspec.UNSET:
            return _filter_to_trees(reply, request.only_trees_of)
        if not reply.topology.has_kernel:
            return reply
        if reply.topology is not self._topology:
            # A hash of the content stays valid across a restart of the fabric.
            self._topology = reply.topology
            self._version = hashlib.sha256(encode(HostTopology(topology=reply.topology))).hexdigest()
        topology = Topology() if request.cached_version == self._version else reply.topology
        return msgspec.structs.replace(reply, topology=topology, version=self._version)


def _filter_to_trees(reply: HostTopology, devices: Collection[str]) -> HostTopology:
    """Keep the trees that contain these devices. Keep everything if one of them is not a known address or name."""
    topology = reply.topology
    names = reply.names
    addresses_by_device = {device: _resolve_device(device, names) for device in devices}
    if not all(addresses and all(map(topology.find, addresses)) for addresses in addresses_by_device.values()):
        return reply
    tops = {topology.path_to_root(function)[-1] for addresses in addresses_by_device.values() for function in addresses}
    functions = sorted(
        (function for top in tops for function in topology.subtree(top)), key=lambda member: member.address
    )
    requested_names = {
        name: names[name] for name in (device.removeprefix("/dev/") for device in devices) if name in names
    }
    return msgspec.structs.replace(
        reply,
        topology=msgspec.structs.replace(topology, functions=tuple(functions)),
        names=requested_names,
    )


def _resolve_device(device: str, names: Mapping[str, tuple[Address, ...]]) -> tuple[Address, ...]:
    try:
        return (Address.parse(device),)
    except AddressError:
        return names.get(device.removeprefix("/dev/"), ())
