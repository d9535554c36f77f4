"""What becomes of the data on a mounted drive that is switched off, reset by a script, or swapped.

The random sequences cannot show that: their drives are mirrored, and a mirror hides the loss of one member.
"""

import json
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from holdfast.shared.protocol.fabric import Mode
from tests.conftest import NatsServer
from tests.guest import fork_server
from tests.guest.guest import EARLY_TRACING, Guest, boot_guest, retry_set_up
from tests.guest.holdfast import PROTECT_DRIVES, Holdfast, precompile, run_holdfast
from tests.guest.kernels import Kernel
from tests.guest.links import LinkPorts, create_roms, load_modules, set_parameters
from tests.guest.packages import find_mkfs

_WRITER: Final = f"{sys.executable} -I -S {Path(__file__).with_name('writer.py')}"
_CARD_REGISTERS: Final = (*(f"BASE_ADDRESS_{bar}" for bar in range(4)), "CAP_EXP+8.w", "CAP_MSIX+2.w", "COMMAND")
_HOTPLUG_ENABLES: Final = "1028"
EVENT_ENABLES: Final = "1008"  # without Hot-Plug Interrupt Enable
_UPTIME: Final = "cut -d ' ' -f 1 /proc/uptime"


class Bay(NamedTuple):
    """A slot with a drive. The two share a number."""

    port: str
    drive: str
    number: int

    @property
    def directory(self) -> str:
        return f"/sys/bus/pci/devices/{self.drive}"


PLAIN: Final = Bay("0000:00:08.0", "0000:01:00.0", 5)  # its kind of presence can be chosen
PINS: Final = Bay("0000:00:09.0", "0000:02:00.0", 5)  # it declares presence pins, and has a power controller
BAYS: Final = (PLAIN, PINS)
NIC_PORT, NIC = "0000:00:0a.0", "0000:03:00.0"
# Each kind of presence: a bay that has it, and the parameter of link_ports that it needs.
PRESENCES: Final = {
    "declared pins": (PINS, None),
    "undeclared pins": (PLAIN, None),
    "in-band": (PLAIN, "in_band"),
    "in-band by the LTSSM": (PLAIN, "ltssm"),
}


class Harm(NamedTuple):
    """The result of a case. It is false if no harm was done."""

    lost_files: int = 0  # that were written without an error, or whose write has failed
    foreign_writes: int = 0  # that the other drive has acknowledged

    def __bool__(self) -> bool:
        return any(self)


class DriveBed:
    """A guest with two drives and a NIC. `holdfast` is set while mode protect runs."""

    def __init__(self, guest: Guest, kernel: Kernel, directory: Path) -> None:
        self.guest, self.kernel, self._directory = guest, kernel, directory
        self.holdfast: Holdfast | None = None
        self._protects_drives = False
        ports = [bay.port for bay in BAYS]
        self.links = LinkPorts(guest, kernel, *ports, NIC_PORT, power=[PINS.port], pins=[PINS.port])
        load_modules(guest, kernel, "slow_nvme", "plain_nvme")
        self.links.enumerate()
        guest.run(f"setpci -s {PINS.port} CAP_EXP+18.w=4000:4000")  # In-Band PD Disable, which Linux 6.12 does not set
        self.links.read_all_ones(*ports)
        set_parameters(guest, "link_ports", native_dpc=1)  # pciehp waits 4 s for a recovery
        fork_server.prepare(guest)

    @contextmanager
    def protected(self, *, drives: bool = True) -> Iterator[Holdfast]:
        """Run mode protect during the block; without `drives`, with the default settings."""
        self._protects_drives = drives
        settings = PROTECT_DRIVES if drives else {"HOLDFAST_OVERRIDE": ""}
        (directory := self._directory / f"protect-{time.monotonic_ns()}").mkdir()
        nats = NatsServer(directory)
        nats.start()
        try:
            with run_holdfast(self.guest, nats, Mode.PROTECT, "lab", directory, (), settings) as self.holdfast:
                yield self.holdfast
        finally:
            self.holdfast = None
            nats.kill()

    def find_disk(self, bay: Bay) -> str:
        """Wait until a bay's drive has its block device, and is protected if it is to be."""
        command = f"for disk in {bay.directory}/nvme/*/nvme*n*; do ls /dev/${{disk##*/}} || true; done 2> /dev/null"
        self.guest.eventually(lambda: self.guest.run(command), "the drive")
        if self.holdfast is not None and self._protects_drives:
            self.holdfast.wait_for_slots(bay.port)
        return self.guest.run(command)

    def mount(self, bay: Bay) -> None:
        self.guest.run(f"mount {self.find_disk(bay)} /mnt && rm -rf /mnt/data /run/writer.* && sync")

    @contextmanager
    def writing(self, bay: Bay, verb: str) -> Iterator[dict]:
        """Run the writer during the block. Afterwards the dictionary has its result."""
        self.mount(bay)
        writer, result = self.guest.start(f"exec {_WRITER} {verb} /mnt/data"), {}
        self.guest.run("until [ -e /run/writer.ready ]; do sleep 0.2; done; sleep 1")
        try:
            yield result
        finally:
            self.guest.run("touch /run/writer.stop")
            result |= json.loads(writer.wait()[1])
            self.guest.run("umount /mnt")

    def write_files_during(self, bay: Bay, action: Callable[[], object]) -> Harm:
        with self.writing(bay, "files") as result:
            action()
        intact = self.guest.run(f"mount {self.find_disk(bay)} /mnt && {_WRITER} verify /mnt/data && umount /mnt")
        return Harm(lost_files=len(result["ended_at"]) + result["failures"] - int(intact))

    def reset_by_script(self, down_s: float = 0.5, ready_s: float = 1.0, enables: str = _HOTPLUG_ENABLES) -> Harm:
        """Reset a drive as vendors' scripts do, with these bits of Slot Control cleared."""
        script = _make_reset_script(PLAIN.port, PLAIN.drive, enables, down_s, ready_s)
        script += f"; echo 1 > {PLAIN.directory}/reset || true; sleep 3"
        return self.write_files_during(PLAIN, lambda: self.guest.run(script))

    def keeps_nic_through_script(self, enables: str) -> bool:
        """Reset the NIC in the same way while its interface is up. Return whether the kernel has kept its device."""
        guest = self.guest
        guest.eventually(lambda: guest.driver(NIC), "the NIC")
        guest.run(f"/run/busybox ip link set $(ls /sys/bus/pci/devices/{NIC}/net) up")
        if self.holdfast is not None:
            self.holdfast.wait_for_slots(NIC_PORT)
        inode = guest.inode(NIC)
        guest.run(f"sleep 1; {_make_reset_script(NIC_PORT, NIC, enables, 0, 4)}; sleep 3")
        return guest.inode(NIC) == inode

    @contextmanager
    def slow_recoveries(self, seconds: float, parameter: str | None = None) -> Iterator[None]:
        """Make nvme's `error_detected` slow during the block, and set a parameter of link_ports."""
        names = [parameter] if parameter else []
        set_parameters(self.guest, "slow_nvme", detected_ms=round(1000 * seconds))
        set_parameters(self.guest, "link_ports", native_dpc=1, **dict.fromkeys(names, True))
        try:
            yield
        finally:
            set_parameters(self.guest, "slow_nvme", detected_ms=0)
            set_parameters(self.guest, "link_ports", native_dpc=1, **dict.fromkeys(names, False))

    def swap_in_recovery(
        self, bay: Bay, parameter: str | None, pull_s: float = 1.0, away_s: float = 4.0, contained_s: float = 7.0
    ) -> Harm:
        """Swap a drive while a DPC recovery holds its link down."""
        dpc, pull, swap = (self.links.command(action, bay.port) for action in ("dpc", "pull", "swap"))
        with self.slow_recoveries(contained_s, parameter), self.writing(bay, "block") as result:
            inode = self.guest.inode(bay.drive)
            swapped_at = float(self.guest.run(f"{dpc}; sleep {pull_s}; {pull}; sleep {away_s}; {swap}; {_UPTIME}"))
            self.guest.eventually(lambda: self.guest.inode(bay.drive) not in {inode, None}, "the other drive")
        return Harm(foreign_writes=sum(at > swapped_at for at in result["ended_at"]))

    def swap_in_suspend(self) -> Harm:
        """Swap a drive while the devices are suspended. The guest is useless afterwards, because its root is 9p."""
        guest, actions = self.guest, ",".join(self.links.control_line(name, PLAIN.port) for name in ("pull", "swap"))
        load_modules(guest, self.kernel, "while_asleep")
        self.mount(PLAIN)
        guest.start(f"exec {_WRITER} block /mnt/data > /run/writer.json")
        guest.run("until [ -e /run/writer.ready ]; do sleep 0.2; done")
        script = f"""cd /run; exec > /dev/ttyS0 2>&1; printf {actions!r} > /sys/module/while_asleep/parameters/actions
            echo platform > /sys/power/pm_test; echo freeze > /sys/power/state; ./busybox sleep 3; : > writer.stop
            until [ -s writer.json ]; do ./busybox sleep 1; done
            ./busybox dmesg | ./busybox grep 'while_asleep.*swap'; ./busybox cat writer.json; echo resumed"""
        guest.start('exec /run/busybox sh -c "$SCRIPT"', SCRIPT=script)
        guest.eventually(lambda: "resumed" in guest.console_log(), "the resume")
        *_, swap, result = guest.console_log().partition("resumed")[0].splitlines()
        swapped_at = float(swap.strip("[ ").partition("]")[0])
        # The writer may have been frozen between its last write and the reading of the clock.
        return Harm(foreign_writes=sum(at > swapped_at for at in json.loads(result)["started_at"]))


def _make_reset_script(port: str, function: str, enables: str, down_s: float, ready_s: float) -> str:
    at_port, at_card = f"setpci -s {port}", f"setpci -s {function}"
    save = "; ".join(f"r{index}=$({at_card} {name})" for index, name in enumerate(_CARD_REGISTERS))
    restore = " ".join(f"{name}=$r{index}" for index, name in enumerate(_CARD_REGISTERS))
    return f"""{save}; control=$({at_port} CAP_EXP+18.w); {at_port} CAP_EXP+18.w=0:{enables}
        {at_port} BRIDGE_CONTROL=40:40; sleep {down_s}; {at_port} BRIDGE_CONTROL=0:40; sleep {ready_s}
        {at_card} {restore}; {at_port} CAP_EXP+1a.w=0108 CAP_EXP+18.w=$control:{enables}"""


@retry_set_up
@contextmanager
def boot_drive_bed(kernel: Kernel, directory: Path) -> Iterator[DriveBed]:
    """Boot the guest; logs are kept in `directory`. Raises UnavailableError, BuildError."""
    precompile()
    devices = list(create_roms(directory, len(BAYS)))
    with ExitStack() as stack:
        for index, bay in enumerate(BAYS):
            disk = directory / f"disk{index}"
            stack.callback(disk.unlink, missing_ok=True)
            subprocess.run([find_mkfs(), "-qF", "-e", "remount-ro", disk, "128M"], check=True, capture_output=True)
            devices += (
                f"pcie-root-port,id=bay{index},addr={8 + index:#x},chassis={index + 1},slot={bay.number}",
                f"-drive if=none,id=disk{index},format=raw,cache=unsafe,file={disk}",
                f"nvme,bus=bay{index},drive=disk{index},serial=drive{index}",
            )
        devices += ("pcie-root-port,id=nic,addr=0xa,chassis=3,slot=6", "e1000e,bus=nic,romfile=")
        guest = stack.enter_context(boot_guest(kernel, directory, devices, f"loglevel=2 {EARLY_TRACING}"))
        yield DriveBed(guest, kernel, directory)


def compare_drive_data(kernel: Kernel, directory: Path, seed: int, report: Callable[[str], object]) -> list[str]:
    """Run each case with Linux alone and in mode protect, with times from a seed. Return those that end worse."""
    harms: dict[bool, dict[str, Harm]] = {}
    for protects in (False, True):
        generator, found = random.Random(seed), harms.setdefault(protects, {})  # noqa: S311 - no secret
        (logs := directory / f"drives-{seed}-{'protect' if protects else 'linux'}").mkdir()
        with boot_drive_bed(kernel, logs) as bed, bed.protected() if protects else ExitStack():
            found["a script's reset"] = bed.reset_by_script(generator.uniform(0.01, 2), generator.uniform(0.2, 8))
            for name, (bay, parameter) in PRESENCES.items():
                times = generator.uniform(0.2, 2), generator.uniform(1, 4.5)
                found[f"a swap in a recovery, with {name} presence"] = bed.swap_in_recovery(bay, parameter, *times)
            found["a swap in a suspend"] = bed.swap_in_suspend()
    for case, alone in harms[False].items():
        report(f"seed {seed}, {case}: Linux {alone}, protect {harms[True][case]}")
    return [case for case, alone in harms[False].items() if harms[True][case] and not alone]
