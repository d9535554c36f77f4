"""Read how a host uses its functions: block devices, mounts, swap, network interfaces, the console, CXL memory."""

import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Final

from holdfast.shared.linux import (
    PciSysfs,
    find_open_nodes,
    list_directory,
    parse_address_or_none,
    raise_if_local_error,
    read_text,
    vfio_nodes,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import UseKind

from .interface_settings import describe_interface_settings, describe_virtual_functions
from .md_arrays import is_inactive_array, list_degraded_arrays, read_array_uuid, read_members
from .uses import BlockDevice, DeviceInUse, HostUses, Mount, functions_of_disks

_OCTAL_ESCAPE_REGEX: Final = re.compile(r"\\([0-7]{3})")  # proc(5): a space in a path is \040
_LAYER_REGEX: Final = re.compile(r"[=:](/[^,:]*)")
_IFF_UP: Final = 0x1  # IFF_UP, netdevice(7)
# The sysfs classes whose entries name a device. `nvme` and `infiniband` have the names that their vendors' tools use.
_NAMED_DEVICE_CLASSES: Final = ("net", "block", "nvme", "infiniband")
_FC_HOST_PORT_REGEX: Final = re.compile(r"host_traddr=nn-\w+:pn-(?:0x)?([0-9a-f]+)", re.IGNORECASE)
_DISK_SCAN_S: Final = 2.0  # a driver adds the disks after it has started its controller
_CXL_MEMORY_CLASS: Final = "0x0502"  # PCI Code and ID Assignment 1.6
_NVME_SUBSYSTEM_REGEX: Final = re.compile(r"nvme-subsys\d+")
_NVME_CONTROLLER_REGEX: Final = re.compile(r"nvme\d+")


def read_host_uses(files: PciSysfs, functions: Iterable[Address]) -> HostUses:
    """Read everything about disks, and the other uses of these functions that do not depend on a process."""
    selected = tuple(sorted(functions))
    disks = dict(read_disks(files.root))
    mounts = tuple(_read_mounts(files.root, disks))
    swaps = _read_swap_paths(files.root)
    return HostUses(
        drivers=_read_drivers(files, selected),
        disks=disks,
        mounts=tuple(mount for mount in mounts if mount.disks),
        other_mounts=tuple(mount for mount in mounts if not mount.disks),
        swaps=tuple(name for path in swaps if (name := Path(path).name) in disks),
        swap_paths=swaps,
        devices=(
            *_read_interfaces(files.root, selected),
            *describe_virtual_functions(files, selected),
            *_read_foreign_interfaces(files, selected),
            *_read_nvmet_exports(files.root, disks),
            *_read_consoles(files, selected),
            *_read_cxl_memory(files, selected),
        ),
    )


def read_vfio_users(files: PciSysfs, functions: Iterable[Address]) -> HostUses:
    """Read only the drivers of these functions, and the programs that have them open through VFIO."""
    drivers = _read_drivers(files, functions)
    return HostUses(drivers=drivers, devices=tuple(_find_vfio_users(files, drivers)))


def _read_drivers(files: PciSysfs, functions: Iterable[Address]) -> dict[Address, str]:
    return {function: driver for function in functions if (driver := files.driver_name(function)) is not None}


def read_device_names(files: PciSysfs) -> dict[str, tuple[Address, ...]]:
    """Return the functions of each interface and disk name."""
    by_name: dict[str, tuple[Address, ...]] = {}
    parents = _ParentFinder()
    for kind in _NAMED_DEVICE_CLASSES:
        for name in list_directory(files.root / "sys/class" / kind):
            if functions := parents.find((files.root / "sys/class" / kind / name).resolve()):
                by_name[name] = tuple(sorted({*functions, *by_name.get(name, ())}))
    return by_name


def find_parent_functions(path: Path) -> frozenset[Address]:
    """Return the function that a sysfs device belongs to, or all controllers of a multipath NVMe namespace."""
    return _ParentFinder().find(path)


class _ParentFinder:
    """For one pass over many devices: reads each NVMe controller and subsystem, and the list of FC ports, only once."""

    def __init__(self) -> None:
        self._by_directory: dict[Path, frozenset[Address]] = {}
        self._list_fc_ports = cache(_list_fc_ports)

    def find(self, path: Path) -> frozenset[Address]:
        """See `find_parent_functions`."""
        if path not in self._by_directory:
            self._by_directory[path] = self._read(path)
        return self._by_directory[path]

    def _read(self, path: Path) -> frozenset[Address]:
        if (function := parse_address_or_none(path.name)) is not None:
            return frozenset({function})
        if path.parts[-3:-1] == ("nvme-fabrics", "ctl"):  # only the port name links a controller to its HBA
            match = _FC_HOST_PORT_REGEX.search(read_text(path / "address") or "")
            ports = self._list_fc_ports(path.parents[4] / "bus/pci/devices") if match else ()
            return frozenset(adapter for name, adapter in ports if match and name == int(match[1], 16))
        if _NVME_SUBSYSTEM_REGEX.fullmatch(path.name):
            controllers = filter(_NVME_CONTROLLER_REGEX.fullmatch, list_directory(path))
            return frozenset().union(*(self.find((path / name).resolve()) for name in controllers))
        return self.find(path.parent) if path.name else frozenset()


def _list_fc_ports(devices: Path) -> list[tuple[int, Address]]:
    """Return the name of each Fibre Channel port, with its HBA."""
    return [
        (int(read_text(file) or "0", 16), Address.parse(function))
        for function in list_directory(devices)
        for host in list_directory(devices / function)
        if host.startswith("host")
        for pattern in ("fc_host/*/port_name", "vport-*/host*/fc_host/*/port_name")
        for file in (devices / function / host).glob(pattern)
    ]


def _read_nvmet_exports(root: Path, disks: Mapping[str, BlockDevice]) -> Iterator[DeviceInUse]:
    """Yield the disks and controllers that the NVMe target exports. It opens them without a claim."""
    subsystems = root / "sys/kernel/config/nvmet/subsystems"
    for export in sorted((*subsystems.glob("*/namespaces/*"), *subsystems.glob("*/passthru"))):
        path = read_text(export / "device_path") or ""
        if read_text(export / "enable") == "1" and path.startswith("/dev/"):  # a file is covered by its mount
            name = (root / path.lstrip("/")).resolve().name
            key = next((key for key, disk in disks.items() if disk.name == name), name)
            functions = functions_of_disks(disks, [key]) or find_parent_functions(
                (root / "sys/class/nvme" / name).resolve()
            )
            detail = f"nvmet exports {name} ({export.relative_to(subsystems)})"
            yield DeviceInUse(UseKind.EXCLUSIVELY_CLAIMED, name, functions, detail)


def find_former_members(root: Path, functions: frozenset[Address]) -> dict[str, str]:
    """Return the disks of working functions that belong in a degraded md array, each with that array."""
    if not (arrays := list_degraded_arrays(root)):
        return {}
    if not any(disk.functions & functions for _, disk in read_disks(root)):
        time.sleep(_DISK_SCAN_S)
    disks = dict(read_disks(root))
    active = {member for disk in disks.values() for member in disk.backing_devices}  # or it has partitions
    nodes = (disk.dev_node for key, disk in disks.items() if disk.functions & functions and key not in active)
    return {node: array for node in nodes if (array := arrays.get(read_array_uuid(root / "dev" / node) or ""))}


def read_disks(root: Path) -> Iterator[tuple[str, BlockDevice]]:
    """Yield every block device with its kernel name."""
    blocks = root / "sys/class/block"
    parents = _ParentFinder()
    for name in list_directory(blocks):
        path = (blocks / name).resolve()
        if read_text(path / "hidden") == "1":
            continue  # one path of a multipath NVMe namespace
        file = read_text(path / "loop/backing_file") or ""  # the kernel has it open without claiming it
        below = list(list_directory(path / "slaves"))
        if file.startswith("/dev/"):
            below.append(Path(file).name)
        whole = (path.parent.name,) if (path / "partition").exists() else ()
        failed, redundant = read_members(path) if below else (frozenset[str](), frozenset[str]())
        yield (
            name,
            BlockDevice(
                name=read_text(path / "dm/name") or name,
                dev_node=name.replace("!", "/"),  # cciss/c0d0 is cciss!c0d0 in sysfs
                major_minor=read_text(path / "dev") or "",
                functions=parents.find(path),
                backing_devices=frozenset((*below, *whole)) - failed,
                failed_members=failed,
                redundant_members=redundant,
                is_inactive_array=bool(below) and is_inactive_array(path),
                is_volume=bool(below),
                backing_file=file,
            ),
        )


def _read_lines(file: Path) -> list[str]:
    """`splitlines` would also split at a carriage return or a form feed in a path, which the kernel does not escape."""
    return [line for line in (read_text(file) or "").split("\n") if line]


def _read_mounts(root: Path, disks: Mapping[str, BlockDevice]) -> Iterator[Mount]:
    """Yield the host's mounts, whichever mount namespace this process is in."""
    numbers = {disk.major_minor: name for name, disk in disks.items()}
    names = {disk.name: name for name, disk in disks.items()}
    btrfs_volumes = [frozenset(list_directory(volume / "devices")) for volume in (root / "sys/fs/btrfs").glob("*-*")]
    for line in _read_lines(root / "proc/1/mountinfo"):
        before, _, after = line.partition(" - ")
        _, _, number, _, mount_point, *_ = before.split(" ")
        kind, source, *options = after.split(" ")
        # btrfs reports no real device number.
        name = numbers.get(number) or names.get(Path(_unescape_mount_path(source)).name)
        own = frozenset({name or ""}).union(*(members for members in btrfs_volumes if name in members))
        layers = _LAYER_REGEX.findall("".join(options)) if kind == "overlay" else ()
        yield Mount(
            _unescape_mount_path(mount_point), kind, own.intersection(disks), tuple(map(_unescape_mount_path, layers))
        )


def _read_swap_paths(root: Path) -> tuple[str, ...]:
    return tuple(_unescape_mount_path(re.split(r"[ \t]", line)[0]) for line in _read_lines(root / "proc/swaps")[1:])


def _class_entries_below(directory: Path, functions: Iterable[Address]) -> Iterator[str]:
    """Yield the entries of a sysfs class that are below these functions. A host can have thousands of others."""
    selected = frozenset(map(str, functions))
    for name in list_directory(directory):
        try:
            target = os.readlink(f"{directory}/{name}")  # noqa: PTH115 - pathlib would triple the time
        except OSError as error:  # removed, or a file such as bonding_masters
            raise_if_local_error(error, directory / name)
            continue
        if not selected.isdisjoint(target.split("/")):
            yield name


def _read_interfaces(root: Path, selected: Iterable[Address]) -> Iterator[DeviceInUse]:
    interfaces = root / "sys/class/net"
    for name in _class_entries_below(interfaces, selected):
        functions = find_parent_functions((interfaces / name).resolve())
        if int(read_text(interfaces / name / "flags") or "0", 16) & _IFF_UP:
            yield DeviceInUse(UseKind.NETWORK_INTERFACE, name, functions, f"{name} is up")
        else:
            yield from describe_interface_settings(root, name, functions)


def _read_foreign_interfaces(files: PciSysfs, functions: Iterable[Address]) -> Iterator[DeviceInUse]:
    """Yield the functions with an interface in another network namespace, whose name and state sysfs hides.

    The directory `net` exists only while it has entries, and its link count includes the hidden ones
    (fs/kernfs/inode.c).
    """
    for function in functions:
        device_dir = files.function_directory(function)
        for parent in (
            device_dir,
            *(device_dir / name for name in list_directory(device_dir) if name.startswith("virtio")),
        ):
            try:
                subdirectories = (parent / "net").stat().st_nlink - 2
            except OSError as error:
                raise_if_local_error(error, parent)
                continue
            if max(subdirectories, 1) > len(list_directory(parent / "net")):
                detail = "an interface is in another network namespace"
                yield DeviceInUse(UseKind.NETWORK_INTERFACE, "netns", frozenset({function}), detail)


def _read_cxl_memory(files: PciSysfs, functions: Iterable[Address]) -> Iterator[DeviceInUse]:
    """Yield the CXL memory that is mapped into the host's address space, or may be. A reset discards its contents."""
    devices = files.root / "sys/bus/cxl/devices"
    described = set[Address]()
    for endpoint in (devices / name for name in list_directory(devices) if name.startswith("endpoint")):
        owners = find_parent_functions((endpoint / "uport").resolve())
        for decoder in (name for name in list_directory(endpoint) if name.startswith("decoder")):
            described |= owners
            region = read_text(endpoint / decoder / "region")
            if region or int(read_text(endpoint / decoder / "size") or "0", 16):
                yield DeviceInUse(
                    UseKind.EXCLUSIVELY_CLAIMED,
                    region or decoder,
                    owners,
                    f"CXL memory is mapped ({region or decoder})",
                )
    for function in functions:
        is_memory = (read_text(files.function_directory(function) / "class") or "").startswith(_CXL_MEMORY_CLASS)
        if is_memory and function not in described:  # the firmware can map it without any driver
            detail = "cannot determine whether its CXL memory is mapped (the kernel lists no decoder)"
            yield DeviceInUse(UseKind.EXCLUSIVELY_CLAIMED, "cxl", frozenset({function}), detail)


def _read_consoles(files: PciSysfs, functions: Iterable[Address]) -> Iterator[DeviceInUse]:
    for function in functions:
        if read_text(files.function_directory(function) / "boot_vga") == "1" and _shows_console(files.root, function):
            yield DeviceInUse(UseKind.CONSOLE, "console", frozenset({function}), "the console")


def _shows_console(root: Path, boot_display: Address) -> bool:
    """Return whether a console driver draws on the boot display, or may (Documentation/driver-api/console.rst)."""
    consoles = root / "sys/class/vtconsole"
    names = list_directory(consoles)
    bound = [read_text(consoles / name / "name") or "" for name in names if read_text(consoles / name / "bind") != "0"]
    drawing = [name for name in bound if not name.endswith("dummy device")]
    if drawing and all(name.endswith("frame buffer device") for name in drawing):
        owners = [find_parent_functions(path.resolve()) for path in (root / "sys/class/graphics").glob("fb[0-9]*")]
        # The firmware's frame buffer is a platform device, which has the display as its parent only since Linux 6.9.
        return not owners or any(boot_display in functions or not functions for functions in owners)
    return bool(drawing) or not names


def _find_vfio_users(files: PciSysfs, drivers: Mapping[Address, str]) -> Iterator[DeviceInUse]:
    """Yield the VFIO devices and groups that a process has open."""
    nodes: dict[str, set[Address]] = {}
    for function, driver in drivers.items():
        if "vfio" in driver:
            for node in vfio_nodes(files, function):
                nodes.setdefault(node, set()).add(function)
    for node, program in find_open_nodes(files.root, frozenset(nodes)):
        yield DeviceInUse(UseKind.VFIO, node, frozenset(nodes[node]), f"{node} is open in {program}")


def _unescape_mount_path(text: str) -> str:
    return _OCTAL_ESCAPE_REGEX.sub(lambda match: chr(int(match[1], 8)), text)
