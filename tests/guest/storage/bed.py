"""A firmware-first guest whose root file system, journal and swap are on drives in hotplug bays.

systemd, udev and the Debian package run from those drives, with the shipped units and the default timeouts. Only the
guest agent stays on the 9p root, so that it can observe a system whose disk is stalled.
"""

import json
import re
import shlex
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from tests.guest import debian, roots
from tests.guest.guest import boot_guest, retry_set_up
from tests.guest.links import LinkPorts, create_roms, load_modules, set_parameters


class Bay(NamedTuple):
    port: str
    function: str


PLAIN: Final = Bay("0000:00:08.0", "0000:01:00.0")
DATA: Final = Bay("0000:00:09.0", "0000:02:00.0")  # it has a power controller and presence pins
HBA: Final = Bay("0000:00:0a.0", "0000:03:00.0")
SWITCHED: Final = Bay("0000:05:00.0", "0000:06:00.0")  # the same, below a switch
SWITCH: Final = Bay("0000:00:0b.0", SWITCHED.function)
MIRROR: Final = (PLAIN, SWITCHED, HBA)
_DISKS: Final = {"plain": PLAIN, "data": DATA, "hba": HBA, "switched": SWITCHED}
PORTS: Final = tuple(bay.port for bay in (PLAIN, DATA, HBA, SWITCH, SWITCHED))
_PROBE: Final = Path(__file__).with_name("probe.py")
_SECTORS: Final = (8 << 30) // 512  # JetStream requires free space; the files are sparse
_MASKED_UNITS: Final = (
    "getty.target getty-static.service serial-getty@ttyS0.service timers.target qemu-guest-agent.service "
    "e2scrub_reap.service mdmonitor.service lvm2-monitor.service systemd-udev-trigger.service systemd-binfmt.service"
)
_NEXT_INIT: Final = """mount -t ext4 /dev/dm-0 /mnt; cd /mnt; mkdir -p host
for directory in proc sys dev; do mount --rbind /$directory $directory; done
pivot_root . host; exec chroot . /lib/systemd/systemd --unit=multi-user.target --show-status=no
"""
_BUILD_IMAGE: Final = f"""
cp -a "$0" tree; dpkg --root="$PWD/tree" --force-unsafe-io -i holdfast.deb >&2; cd tree
sed -i 's/^HOLDFAST_MODE=.*/HOLDFAST_MODE=protect/' etc/holdfast/holdfast.conf; echo storage > etc/hostname
echo HOLDFAST_OVERRIDE=all=drive >> etc/holdfast/holdfast.conf
for unit in {_MASKED_UNITS}; do ln -sf /dev/null etc/systemd/system/$unit; done
echo DefaultTimeoutStartSec=400 >> etc/systemd/system.conf; mkdir -p var/log/journal
echo 0123456789abcdef0123456789abcdef > etc/machine-id; echo 'AUTO -all' > etc/mdadm/mdadm.conf
cd ..; mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 -d tree root.img 8G >&2; truncate -s +16M root.img; rm -r tree root
"""


def build_image(directory):
    """Return an image of Debian 12 with the checkout's package. Raises UnavailableError."""
    system = roots.build_root("storage")
    debian.build(directory)
    subprocess.run(["sh", "-ec", _BUILD_IMAGE, system], cwd=directory, check=True)
    return directory / "root.img"


def _list_devices(directory, image):
    for index, name in enumerate(("plain", "data", "hba", "switch")):
        yield f"pcie-root-port,id={name},addr={8 + index:#x},chassis=0,slot={1 + index}"
    yield from ("x3130-upstream,id=upstream,bus=switch", "xio3130-downstream,id=switched,bus=upstream,chassis=1,slot=5")
    for name, bay in _DISKS.items():
        file = directory / f"disk-{name}"
        command = ("truncate", "-s", "64M") if bay is DATA else ("cp", "--sparse=always", image)
        subprocess.run([*command, file], check=True)
        yield f"-drive if=none,id={file.name},format=raw,cache=unsafe,file={file}"
        if bay is HBA:
            yield from ("ahci,id=ahci,bus=hba", f"ide-hd,bus=ahci.0,drive={file.name}")
        else:
            yield f"nvme,bus={name},drive={file.name},serial={name}"
    yield from create_roms(directory, len(_DISKS))


class StorageBed:
    """The root file system is on a linear volume, which can be suspended. That is on a RAID1, or on one drive."""

    def __init__(self, guest, kernel, members):
        self.guest, self.kernel, self.is_protected, self._members = guest, kernel, False, members
        load_modules(guest, kernel, "reset_delay", "plain_nvme", "slow_nvme")
        powered = (DATA.port, SWITCHED.port)
        self.links = LinkPorts(guest, kernel, *PORTS, power=powered, pins=powered)
        set_parameters(guest, "link_ports", firmware_first=True, edr=True, native_dpc=True)
        self.links.enumerate()
        guest.eventually(lambda: all(map(self.find_disk, _DISKS.values())), "the drives")
        self.links.read_all_ones(*(bay.port for bay in _DISKS.values()))
        system = roots.build_root("storage")
        self._tools = f"MDADM_NO_UDEV=1 DM_DISABLE_UDEV=1 LD_LIBRARY_PATH={system}/lib/x86_64-linux-gnu {system}/sbin"
        device = " ".join(map(self.find_disk, members))
        if len(members) > 1:
            options = f"--run --assume-clean -e 1.0 -l 1 -n {len(members)} --bitmap internal --bitmap-chunk 1M"
            guest.run(f"{self._tools}/mdadm --create /dev/md0 {options} {device}")
            guest.run("echo 500000 > /proc/sys/dev/raid/speed_limit_min")
            device = "/dev/md0"
        guest.run(f"{self._tools}/dmsetup create root --table '0 {_SECTORS} linear {device} 0'")
        guest.run('echo "$TEXT" > /run/next-init', TEXT=_NEXT_INIT)
        guest.eventually(lambda: guest.run("cat /proc/1/comm") == "systemd", "systemd")
        self.run("until systemctl -q is-active multi-user.target; do sleep 2; done")
        self.run("fallocate -l 1G /swap; chmod 600 /swap; mkswap /swap; swapon /swap")
        self.run("dd if=/dev/zero of=/data bs=1M count=16 conv=fsync")

    def attempt(self, command, timeout_s=400):
        """Run a command in the system on the drives, and return its exit code and its output."""
        return self.guest.start('exec nsenter -t 1 -m sh -c "$C" 2>&1 </dev/null', C=command).wait(timeout_s)

    def run(self, command):
        """Do the same for a command that must succeed, and return its output."""
        code, output = self.attempt(command)
        assert code == 0, f"{command}: {output}"
        return output.strip()

    def find_disk(self, bay):
        """Return the node of a bay's disk; None if it has none."""
        below = "ata*/host*/target*/*/block/*" if bay is HBA else "nvme/*/nvme*n*"
        name = self.guest.run(f"echo /sys/bus/pci/devices/{bay.function}/{below}").rpartition("/")[2]
        return None if "*" in name else f"/dev/{name}"

    def protect(self, units="holdfast.target"):
        self.run(f"systemctl start {units}")
        self.is_protected = True
        self.wait_for_protection()

    def wait_for_protection(self):
        # Under lockdown pciehp keeps the slots with a power indicator, and the switch above one.
        left = {DATA.port, SWITCHED.port, SWITCH.port} if self.guest.is_locked_down() else set()
        self.guest.eventually(lambda: self.guest.pciehp_ports() <= left, "the protection of all bays")

    def probe(self, bay, actions, memory, **options):
        """Cause a fault while the root file system is written, and return what `probe.py` has measured."""
        if self.is_protected:
            self.wait_for_protection()
        lines = [self.links.control_line(action, bay.port) for action in actions]
        order = json.dumps({**bay._asdict(), "lines": lines, "memory": memory, **options})
        code, output = self.guest.start(f"exec {shlex.join((sys.executable, '-IS', str(_PROBE), order))}").wait(400)
        assert code == 0, output
        result = json.loads(output)
        assert result["was_protected"] == self.is_protected, result
        return result

    def probe_recovery(self, bay, seconds, memory, **options):
        """Do the same for a DPC recovery that takes this long."""
        set_parameters(self.guest, "slow_nvme", detected_ms=1000 * seconds)
        result = self.probe(bay, ("edr",), memory, min_s=seconds + 5, awaits_removal=False, **options)
        set_parameters(self.guest, "slow_nvme", detected_ms=0)
        return result

    def replace(self, bay):
        """Put a working card into a bay, and its disk back into the mirror."""
        guest, links = self.guest, self.links
        links.act("pull", bay.port)
        guest.eventually(lambda: guest.inode(bay.function) is None, "the removal")
        guest.run(f"{links.command('unblock', bay.port)}; sleep 2; {links.command('restore', bay.port)}")
        self.rejoin(bay)

    def rejoin(self, bay):
        """Wait for the disk of a bay, and put it back into the mirror."""
        guest, mdadm = self.guest, f"{self._tools}/mdadm /dev/md0"

        def is_whole():
            disk, state = self.find_disk(bay), guest.run("cat /proc/mdstat")
            if disk and (bay is DATA or ("U" * len(self._members) in state and f" {Path(disk).name}[" in state)):
                return True
            if disk and "recovery" not in state:
                guest.start(f"{mdadm} --fail detached; {mdadm} --remove failed; {mdadm} --re-add {disk}").wait()
            time.sleep(0.5)
            return False

        guest.eventually(is_whole, "the disk, and the resync")


def run_doctor_until(system, pattern):
    """On the emulated processor, a request can time out while the services are busy with a card."""
    for _ in range(5):
        if re.search(pattern, output := system.attempt("holdfast doctor")[1]):
            return output
        print(output)  # noqa: T201
    raise AssertionError(output)


@retry_set_up
@contextmanager
def boot_storage_bed(kernel, directory, image, members=MIRROR, parameters="", modules=()):
    """Boot the guest from an image of `build_image`. Holdfast is not started. Raises UnavailableError."""
    parameters = f"boot=drives loglevel=2 pci=hpiosize=0 log_buf_len=8M {parameters}"
    devices, modules = tuple(_list_devices(directory, image)), ("autofs4", "ahci", "sd_mod", *modules)
    try:
        with boot_guest(kernel, directory, devices, parameters, force_native=False, modules=modules) as guest:
            yield StorageBed(guest, kernel, members)
    finally:
        for disk in directory.glob("disk-*"):
            disk.unlink()
