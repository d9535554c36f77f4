"""Find the settings of a NIC that an unbind of its driver would discard, although the kernel's reset keeps them."""

import os
import re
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
_WAS_RENAMED: Final = "4"  # NET_NAME_RENAMED in name_assign_type
_KERNEL_NAME_REGEX: Final = re.compile(r"eth(\d+)")
# The names that udev derives from the hardware. ID_NET_NAME is no evidence: it can follow a rename by hand.
_DERIVED_NAME_REGEX: Final = re.compile(r"^E:ID_NET_NAME_\w+=(.+)$", re.MULTILINE)
_CONFIGURED_NAME_REGEX: Final = re.compile(r'^(?:Name\s*=\s*|[^#\n]*\bNAME\s*:?=\s*")([^"\s]+)', re.MULTILINE)
_UDEV_FILES: Final = tuple(
    f"{top}/{files}"
    for top in ("etc", "run", "usr/lib")
    for files in ("udev/rules.d/*.rules", "systemd/network/*.link")
)
_ETHERNET: Final = "1"  # ARPHRD_ETHER
_ETHERNET_MTU: Final = "1500"
_UPPER_PREFIX: Final = "upper_"  # of the link to a bond, a bridge or a VLAN
# From the manual page of rtnetlink.
_HEADER: Final = struct.Struct("=IHHII")
_ADDRESS_MESSAGE: Final = struct.Struct("=BBBBI")
_LINK_MESSAGE: Final = struct.Struct("=BxHiII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_RTM_NEWLINK: Final = 16
_RTM_GETLINK: Final = 18
_RTM_NEWADDR: Final = 20
_RTM_GETADDR: Final = 22
_IFLA_PERM_ADDRESS: Final = 54  # since Linux 5.5
_REQUEST: Final = 0x001
_DUMP_REQUEST: Final = 0x301
_RECEIVE_BYTES: Final = 1 << 16


def describe_interface_settings(root: Path, name: str, functions: frozenset[Address]) -> Iterator[DeviceInUse]:
    """Yield a use if an interface would not return as it is after an unbind of its driver. Raises OSError."""
    interface = root / "sys/class/net" / name
    index = int(read_text(interface / "ifindex") or 0)
    settings = []
    if read_text(interface / "name_assign_type") == _WAS_RENAMED and not _would_get_name_again(root, name, index):
        settings.append("a name that was set by hand")
    if alias := read_text(interface / "ifalias"):
        settings.append(f"the alias {alias!r}")
    address = read_text(interface / "address")
    if read_text(interface / "addr_assign_type") == _ADDRESS_WAS_SET and address != read_permanent_address(index):
        settings.append(f"the MAC address {address}")
    mtu = read_text(interface / "mtu")
    if read_text(interface / "type") == _ETHERNET and mtu != _ETHERNET_MTU:
        settings.append(f"an MTU of {mtu}")
    if index and index in _list_indexes_with_address():
        settings.append("an IP address")
    uppers = (entry for entry in list_directory(interface) if entry.startswith(_UPPER_PREFIX))
    settings += (f"the upper interface {entry.removeprefix(_UPPER_PREFIX)}" for entry in uppers)
    if settings:
        yield DeviceInUse(UseKind.SETTINGS, name, functions, f"{name} has {', '.join(settings)}")


def _would_get_name_again(root: Path, name: str, index: int) -> bool:
    """Return whether udev or the kernel chooses the name of a renamed interface. Sysfs does not show who renamed it."""
    if number := _KERNEL_NAME_REGEX.fullmatch(name):  # the kernel takes the first free one
        taken = list_directory(root / "sys/class/net")
        if all(f"eth{lower}" in taken for lower in range(int(number[1]))):
            return True
    if not (root / "run/udev/control").exists():
        return False
    if name in _DERIVED_NAME_REGEX.findall(read_text(root / f"run/udev/data/n{index}") or ""):
        return True
    # A container has the host's files only through its first process.
    tops = (top for top in (root, root / "proc/1/root") if os.access(top, os.X_OK))
    files = (file for top in tops for pattern in _UDEV_FILES for file in top.glob(pattern))
    return any(name in _CONFIGURED_NAME_REGEX.findall(read_text(file) or "") for file in files)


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


def read_permanent_address(index: int) -> str | None:
    """Return the MAC address that an interface's hardware has; None if it has none. Sysfs does not show it."""
    request = _LINK_MESSAGE.pack(socket.AF_UNSPEC, 0, index, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        netlink.send(_HEADER.pack(_HEADER.size + len(request), _RTM_GETLINK, _REQUEST, 1, 0) + request)
        reply = netlink.recv(_RECEIVE_BYTES)
    if _HEADER.unpack_from(reply)[1] != _RTM_NEWLINK:  # the interface has gone
        return None
    attributes = reply[_HEADER.size + _LINK_MESSAGE.size :]
    while attributes:
        length, kind = _ATTRIBUTE.unpack_from(attributes)
        if kind == _IFLA_PERM_ADDRESS:
            return attributes[_ATTRIBUTE.size : length].hex(":")
        attributes = attributes[length + -length % _ATTRIBUTE.size :]
    return None
