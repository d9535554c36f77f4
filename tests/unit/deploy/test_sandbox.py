"""No directive of a unit takes away what its service opens, on any supported systemd.

Several directives do more than their names suggest. `find_obstacles` has these implications, from systemd.exec(5) and
from unit_patch_contexts() in systemd's src/core/unit.c.
"""

import re
from collections import defaultdict
from fnmatch import fnmatch
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.systemd_versions import AFTER_SYSTEMD_239

ROOT: Final = Path(__file__).parents[3]
VERSIONS: Final = (239, 247, 249, 251, 252, 257)


class Access(NamedTuple):
    """A file that a service opens. `device` is the group that DeviceAllow= has for a device node."""

    path: str
    mode: str = "r"
    device: str = ""
    capability: str = ""


KERNEL_LOG: Final = Access("/dev/kmsg", device="char-mem", capability="CAP_SYSLOG")
# A driver's probe runs in the process that binds it, and may open the new disk to read its partition table.
DISKS: Final = (Access("/dev/nvme0n1", device="block-blkext"), Access("/dev/sda", device="block-sd"))
ON_THE_HOST: Final = (
    *DISKS,
    Access("/sys/bus/pci/drivers_probe", "w"),
    Access("/sys/kernel/tracing/instances", "w"),
    Access("/proc/2/stack", capability="CAP_SYS_ADMIN"),
    Access("/proc/1/fd", capability="CAP_SYS_PTRACE"),
    Access("/run/holdfast", "w"),
)
ACCESSES: Final = {
    "holdfast@kernel.service": (*ON_THE_HOST, KERNEL_LOG),
    "holdfast@fabric.service": (
        *ON_THE_HOST,
        Access("/dev/aer_inject", "w", device="char-misc"),
        Access("/dev/log", "w"),  # a socket
        Access("/proc/kallsyms"),
        Access("/boot/config"),
        Access("/usr/lib/modules"),
        Access("/var/lib/holdfast/fabric.ledger", "w"),
    ),
    "holdfast-ports.service": ON_THE_HOST,
    "holdfast-check.service": (KERNEL_LOG, Access("/var/lib/prometheus", "w"), Access("/run/holdfast", "w")),
}
# The paths that a directive hides, and those that it makes read-only.
HIDDEN: Final = {
    "PrivateDevices=yes": ("/dev/*",),
    "ProtectKernelLogs=yes": ("/dev/kmsg", "/proc/kmsg"),
    "ProtectKernelModules=yes": ("/usr/lib/modules*",),
    "ProtectKernelTunables=yes": ("/proc/kallsyms",),
    "ProtectProc=invisible": ("/proc/[0-9]*",),
}
READ_ONLY: Final = {
    "ProtectKernelTunables=yes": ("/sys/*", "/proc/sys/*"),
    "ProtectSystem=strict": ("/run/*", "/var/*"),
}


def read_unit(name, version):
    """Return the values of each directive in order, with the drop-ins, as this version of systemd reads them."""
    units, template = ROOT / "deploy/systemd", re.sub(r"@\w+", "@", name)
    for_old_systemd = (ROOT / "deploy/packages/systemd-239").glob(f"{template}.conf") if version < 247 else ()
    unit = defaultdict(list)
    for file in (units / template, *for_old_systemd, *sorted(units.glob(f"{name}.d/*.conf"))):
        for directive, value in re.findall(r"(?m)^(\w+)=(.*)", file.read_text()):
            if version >= 247 or directive not in AFTER_SYSTEMD_239:
                unit[directive] = [*unit[directive], value] if value else [""]
    return unit


def find_obstacles(unit, version, access):
    """Yield the directives that deny an access."""
    in_effect = {f"{directive}={values[-1]}" for directive, values in unit.items() if values}
    writable = (*" ".join(unit["ReadWritePaths"]).split(), *(f"/var/lib/{name}" for name in unit["StateDirectory"]))
    is_limited_write = access.mode == "w" and not access.path.startswith(tuple(f"{path}/" for path in writable))
    for directive, patterns in (*HIDDEN.items(), *(READ_ONLY.items() if is_limited_write else ())):
        if directive in in_effect and any(fnmatch(access.path, pattern) for pattern in patterns):
            yield directive
    if "DynamicUser=yes" in in_effect:
        yield "DynamicUser=yes"
    capabilities = unit["CapabilityBoundingSet"]
    if access.capability and capabilities and access.capability not in " ".join(capabilities).split():
        yield "CapabilityBoundingSet"
    # One entry turns the list on, and denies all other devices.
    allowed = [entry.split() for entry in unit["DeviceAllow"] if entry]
    if "ProtectClock=yes" in in_effect and version < 252:
        allowed.append(["char-rtc", "r"])
    modes = (modes for name, modes in allowed if name == access.path or fnmatch(access.device, name))
    if access.device and allowed and access.mode not in "".join(modes):
        yield "DeviceAllow"


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", ACCESSES)
def test_a_service_can_open_what_it_needs(name, version):
    unit = read_unit(name, version)
    assert {access.path: why for access in ACCESSES[name] if (why := [*find_obstacles(unit, version, access)])} == {}


@pytest.mark.parametrize(("version", "obstacles"), [(239, []), (247, ["DeviceAllow"]), (252, [])])
def test_protect_clock_would_deny_the_kernel_log(version, obstacles):
    unit = read_unit("holdfast@kernel.service", version)
    unit["ProtectClock"] += ["yes"] * (version >= 247)
    assert list(find_obstacles(unit, version, KERNEL_LOG)) == obstacles


@pytest.mark.parametrize("service", ["fabric", "kernel", "coordinator", "hotplug", "aer", "dpc", "monitor", "page"])
def test_every_device_node_in_the_source_of_a_service_is_listed(service):
    source = "".join(file.read_text() for file in (ROOT / "services" / service).rglob("*.py"))
    nodes = {f"/dev/{node}" for node in re.findall(r'"/?dev/(\w+)"', source)} - {"/dev/null"}
    assert nodes <= {access.path for access in ACCESSES.get(f"holdfast@{service}.service", ())}


@pytest.mark.parametrize("name", ["holdfast@kernel.service", "holdfast@fabric.service"])
def test_a_privileged_service_can_neither_set_the_clock_nor_load_a_module(name):
    unit = read_unit(name, VERSIONS[-1])
    assert {"CAP_SYS_TIME", "CAP_SYS_MODULE"}.isdisjoint(" ".join(unit["CapabilityBoundingSet"]).split())
    assert unit["SystemCallFilter"] in (["@system-service"], ["@system-service", "fanotify_init fanotify_mark"])


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", ["holdfast@fabric.service", "holdfast@hotplug.service", "holdfast-nats.service"])
def test_the_services_that_protection_depends_on_have_priority_on_a_busy_host(name, version):
    unit = read_unit(name, version)
    assert int(unit["OOMScoreAdjust"][-1]) < 0
    if version < 247:
        assert (unit["CPUWeight"], int(unit["Nice"][-1]) < 0) == ([""], True)
    else:
        assert int(unit["CPUWeight"][-1]) > 100
        assert "@" not in name or unit["Slice"] == ["system.slice"]
