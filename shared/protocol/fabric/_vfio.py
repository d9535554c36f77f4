"""The access to a VFIO node, which is stored while its driver is unbound."""

import msgspec


class NodeAccess(msgspec.Struct, frozen=True, omit_defaults=True):
    """Who may open a node. The node may return under another number, so only its kind is recorded."""

    is_group: bool  # /dev/vfio/N, and not /dev/vfio/devices/vfioN
    uid: int
    gid: int
    mode: int
    acl: bytes = b""
