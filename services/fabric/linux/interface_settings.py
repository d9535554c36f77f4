"""Find the settings of a NIC that an unbind of its driver would discard, although the kernel's reset keeps them."""

import socket
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from holdfast.shared.linux import PciSysfs, list_directory, read_text
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import UseKind

from .uses import DeviceInUse

_NETWORK_CLASS: Final = "0x02"
_ADDRESS_WAS_SET: Final = "3"  # NET_ADDR_SET in addr_assign_type
_ETHERNET: Final = "1"  # ARPHRD_ETHER
_ETHERNET_MTU: Final = "1500"
_UPPER_PREFIX: Final = "upper_"  # of the link to a bond, a bridge or a VLAN
# From the manual page of rtnetlink.
_HEADER: Final = struct.Struct("=IHHII")
_ADDRESS_MESSAGE: Final = struct.Struct("=BBBBI")
_RTM_NEWADDR: Final = 20
_RTM_GETADDR: Final = 22
_DUMP_REQUEST: Final = 0x301
_RECEIVE_BYTES: Final = 1 << 16


def describe_interface_settings(interface: Path, functions: frozenset[Address]) -> Iterator[DeviceInUse]:
    """Yield a use if the interface with this sysfs directory is not as its driver has created it. Raises OSError."""
    settings = []
    if read_text(interface / "addr_assign_type") == _ADDRESS_WAS_SET:
        settings.append(f"the MAC address {read_text(interface / 'address')}")
    mtu = read_text(interface / "mtu")
    if read_text(interface / "type") == _ETHERNET and mtu != _ETHERNET_MTU:
        settings.append(f"an MTU of {mtu}")
    index = read_text(interface / "ifindex")
    if index and int(index) in _list_indexes_with_address():
        settings.append("an IP address")
    uppers = (name for name in list_directory(interface) if name.startswith(_UPPER_PREFIX))
    settings += (f"the upper interface {name.removeprefix(_UPPER_PREFIX)}" for name in uppers)
    if settings:
        yield DeviceInUse(UseKind.SETTINGS, interface.name, functions, f"{interface.name} has {', '.join(settings)}")


def describe_virtual_functions(files: PciSysfs, functions: Iterable[Address]) -> Iterator[DeviceInUse]:
    """Yield the NICs with virtual functions. Those would return without their MAC address, VLAN and spoof check."""
    for function in functions:
        directory = files.function_directory(function)
        count = int(read_text(directory / "sriov_numvfs") or 0)
        if count and (read_text(directory / "class") or "").startswith(_NETWORK_CLASS):
            detail = f"it has {count} virtual function{'' if count == 1 else 's'}, whose settings its driver keeps"
            yield DeviceInUse(UseKind.SETTINGS, "vfs", frozenset({function}), detail)


def _list_indexes_with_address() -> set[int]:
    """Return the interfaces that have an IP address. Neither sysfs nor /proc shows that for IPv4."""
    indexes: set[int] = set()
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        size = _HEADER.size + _ADDRESS_MESSAGE.size
        netlink.send(_HEADER.pack(size, _RTM_GETADDR, _DUMP_REQUEST, 1, 0).ljust(size, b"\0"))
        while True:
            data = netlink.recv(_RECEIVE_BYTES)
            while data:
                length, kind, *_ = _HEADER.unpack_from(data)
                if kind != _RTM_NEWADDR:  # the end of the list
                    return indexes
                indexes.add(_ADDRESS_MESSAGE.unpack_from(data, _HEADER.size)[-1])
                data = data[length:]
