"""The recovery test bed: a guest with three cards in use, fault injection, and Holdfast in any mode."""

import json
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from holdfast.shared.protocol.fabric import Mode
from tests.conftest import NatsServer
from tests.guest import fork_server
from tests.guest.guest import EARLY_TRACING, GUEST_TIMEOUT_S, Guest, boot_guest, retry_set_up
from tests.guest.holdfast import PROTECT_DRIVES, Holdfast, precompile, services_for_mode
from tests.guest.kernels import Kernel
from tests.guest.links import LinkPorts, load_modules, set_parameters
from tests.guest.packages import find_mkfs

from . import workloads
from .model import NO_HANDLERS_FUNCTION, PORTS, Card, Fault, Outcome, Platform, Verdict

_AER_STATUS: Final = {Fault.FATAL: 0x40000, Fault.NONFATAL: 0x1000}
_DPC_TRIGGER_ENABLE: Final = 0x3
_DEVICES: Final = "/sys/bus/pci/devices"
# An emulated processor can miss heartbeats for many seconds, and a table has more recoveries than a storm.
_SETTINGS: Final = {"HOLDFAST_ALLOWED_S": "40", "HOLDFAST_OWNER_S": "40", "HOLDFAST_STORM_RECOVERIES": "1000"}
_REENUMERATION_S: Final = 10.0


class RecoveryBed:
    """A booted guest. `guest` is its shell, `links` controls its ports, and `holdfast` is set while Holdfast runs."""

    def __init__(self, guest: Guest, kernel: Kernel, directory: Path, platform: Platform, two_functions: bool) -> None:
        self.guest, self.platform = guest, platform
        self.holdfast: Holdfast | None = None
        self.host = "lab"  # the name under which `start_holdfast` runs the services
        self.protects_drives = True  # whether it sets the override `drive`
        self._directory = directory
        self._functions = [card.function for card in Card] + [NO_HANDLERS_FUNCTION] * two_functions
        self._nats: NatsServer | None = None
        self._started: tuple[Mode, tuple[str, ...], dict[str, str]] | None = None  # the arguments of start_holdfast
        self._starts = 0
        self._pciehp_waits, self._driver_delay_s = True, 6.0
        self._recovering: set[str] = set()
        self._broken = False
        guest.run(f"mkfifo {workloads.REQUESTS} {workloads.REPLIES}")
        guest.start(f"exec {shlex.quote(sys.executable)} -I -S {shlex.quote(workloads.__file__)} 2> /run/workloads.log")
        load_modules(guest, kernel, "plain_nvme", "slow_card", "no_handlers")
        self.links = LinkPorts(guest, kernel, *PORTS)
        self.set_platform(platform)

    def configure(
        self, *, pciehp_waits: bool | None = None, in_band: bool | None = None, driver_delay_s: float | None = None
    ) -> None:
        """Change settings that take effect at once; None leaves one unchanged.

        `pciehp_waits` (initially true): pciehp waits 4 s for DPC, as in kernels with CONFIG_PCIE_EDR.
        `in_band` (false): presence detect follows the link. `driver_delay_s` (6): the slow driver's error_detected.
        """
        if pciehp_waits is not None:
            self._pciehp_waits = pciehp_waits
            set_parameters(self.guest, "link_ports", native_dpc=pciehp_waits)
        if in_band is not None:
            set_parameters(self.guest, "link_ports", in_band=in_band)
        if driver_delay_s is not None:
            self._driver_delay_s = driver_delay_s
            set_parameters(self.guest, "slow_card", detected_ms=round(driver_delay_s * 1000))

    @contextmanager
    def ltssm_presence(self, *, contained_s: float, detect_s: float = 0.1) -> Iterator[None]:
        """Make presence detect follow the LTSSM during the block, as described in modules/link_ports.c.

        `contained_s`: for how long the slow driver's error_detected keeps its port contained.
        `detect_s`: for how long presence is 0 after the release. The kernel waits only a second for the link.
        """
        driver_delay_s = self._driver_delay_s
        self.configure(driver_delay_s=contained_s)
        set_parameters(self.guest, "link_ports", detect_ms=round(detect_s * 1000), ltssm=True)
        try:
            yield
        finally:
            set_parameters(self.guest, "link_ports", ltssm=False)
            self.configure(driver_delay_s=driver_delay_s)

    def set_platform(self, platform: Platform) -> None:
        """Enumerate the ports and cards again, as those of `platform`. Holdfast must not be running."""
        assert self.holdfast is None
        self.platform, self._broken = platform, False
        self._restore_ports()
        native = platform is not Platform.FIRMWARE_FIRST
        intx = platform is Platform.INTX
        set_parameters(self.guest, "link_ports", intx=intx, firmware_first=not native, native_dpc=native)
        self.links.enumerate()
        self.configure(pciehp_waits=self._pciehp_waits)
        assert self.wait_for_drivers(), f"a card has no driver:\n{self.guest.dmesg()[-3000:]}"

    def restore(self) -> None:
        """Make all cards usable, and in mode protect protected, again after a fault.

        If a card stays broken, enumerate the ports and restart Holdfast.
        """
        if not self._broken:
            self._restore_ports()
            if self.wait_for_drivers(timeout_s=_REENUMERATION_S):
                self._wait_for_protection()
                return
        started = self._started
        self.stop_holdfast()
        self.set_platform(self.platform)
        if started is not None:
            mode, own, settings = started
            self.start_holdfast(mode, own, **settings)

    def _wait_for_protection(self) -> None:
        """Wait until Holdfast has taken the slots again: it leaves a new card to pciehp for some seconds."""
        if self.holdfast is not None and self._started is not None and self.holdfast.mode is Mode.PROTECT:
            self.holdfast.wait_for_slots(*self._list_taken_ports(self._started[1]))

    def _list_taken_ports(self, own: tuple[str, ...]) -> list[str]:
        return [port for port in own or PORTS if self.protects_drives or port != Card.NVME.port]

    def _restore_ports(self) -> None:
        self.wait_for_recoveries()
        self.links.act("restore", *PORTS)

    def prepare_holdfast(self) -> None:
        """Begin the imports of the guest's services in the background, which shortens the first `start_holdfast`."""
        precompile()
        fork_server.prepare(self.guest)

    def start_holdfast(self, mode: Mode | str, own: tuple[str, ...] = (), **settings: str) -> Holdfast:
        """Start NATS and the mode's services; in `own` and `protect`, wait until pciehp is unbound from the ports.

        `own`: HOLDFAST_OWN; if empty, all three ports in mode `own`, and unset in `protect`.
        `settings`: environment variables of the services, such as HOLDFAST_ALLOWED_S and HOLDFAST_GRACE_S.
        """
        assert self.holdfast is None
        mode = Mode(mode)
        self.prepare_holdfast()
        self._starts += 1
        directory = self._directory / f"{self._starts}-{mode}"
        directory.mkdir()
        self._nats = NatsServer(directory)
        self._nats.start()
        self._started = (mode, own, settings)
        owned_ports = own or (PORTS if mode is Mode.OWN else ())
        environment = _SETTINGS | (PROTECT_DRIVES if self.protects_drives else {}) | settings
        self.holdfast = Holdfast(self.guest, self._nats, mode, self.host, directory, owned_ports, environment)
        self.holdfast.start_together(*services_for_mode(mode))
        if "hotplug" in services_for_mode(mode):
            self.holdfast.wait_for_slots(*self._list_taken_ports(own))
        if mode is Mode.OWN:  # DPC is disabled from the unbinding of the kernel's driver until Holdfast enables it
            self.guest.eventually(lambda: all(map(self._is_dpc_enabled, owned_ports)), "DPC to be enabled")
        return self.holdfast

    def ensure_holdfast(self, mode: Mode, **settings: str) -> Holdfast:
        """Return Holdfast with these settings and all cards restored. A complete one that has them is reused."""
        running = self.holdfast
        is_complete = running is not None and all(map(running.is_running, services_for_mode(running.mode)))
        if not is_complete or self._started != (mode, (), settings):
            self.stop_holdfast()
            self.restore()
            self.start_holdfast(mode, (), **settings)
        else:
            self.restore()
        assert self.holdfast is not None
        return self.holdfast

    def _is_dpc_enabled(self, port: str) -> bool:
        return bool(int(self.guest.run(f"setpci -s {port} ECAP_DPC+6.w"), 16) & _DPC_TRIGGER_ENABLE)

    def stop_holdfast(self) -> None:
        """Stop Holdfast, if it runs, and keep the logs of the guest's services beside the others.

        The fabric must rebind pciehp when it stops. If it is already dead, the ports are enumerated again instead.
        """
        if self.holdfast is None or self._started is None:
            return
        fabric_runs = self.holdfast.is_running("fabric")
        for service in ("fabric", "kernel"):
            if self.holdfast.is_running(service):
                self.holdfast.kill(service, signal.SIGTERM)
            (self._directory / f"{self._starts}-{self._started[0]}/{service}.log").write_text(
                self.holdfast.log(service)
            )
        self.close()
        if fabric_runs:
            self.guest.eventually(lambda: self.pciehp_ports() == set(PORTS), "pciehp to be bound again")
        else:
            self.guest.run("rm -rf /run/holdfast")
            self.set_platform(self.platform)

    def close(self) -> None:
        """Stop the processes outside the guest."""
        if self.holdfast is not None:
            self.holdfast.stop()
        if self._nats is not None:
            self._nats.kill()
        self.holdfast = self._nats = self._started = None

    def inject(self, fault: Fault, *cards: Card) -> None:
        """Inject a fault at the ports of the cards (default: all three), and return without waiting for recovery."""
        assert fault in self.platform.faults, f"{fault} cannot occur on platform {self.platform}"
        ports = [card.port for card in cards or Card]
        match fault:
            case Fault.FATAL | Fault.NONFATAL:
                for port in ports:
                    self.guest.inject_hardware_error(port, _AER_STATUS[fault])
            case Fault.DPC | Fault.UNRECOVERED:
                self.links.act("dpc", *ports)
            case Fault.EDR:
                self.links.act("edr", *ports)
            case Fault.GHES:
                self.links.act("ghes", *ports)
        holdfast_recovers = self._started is not None and self._started[0] is Mode.OWN
        if fault is not Fault.UNRECOVERED and not holdfast_recovers:
            self._recovering.update(ports)

    @contextmanager
    def in_use(
        self, *cards: Card, quiet_s: float = 2.0, timeout_s: float | None = None
    ) -> Iterator[dict[Card, Outcome]]:
        """Run the workloads of the cards (default: all three) during the block; afterwards the dict has the outcomes.

        Leaving the block waits until each card is removed, or the kernel has finished its recovery and the card has
        been stable for `quiet_s`; at most `timeout_s` (default: the driver's delay plus 15 s).
        """
        outcomes: dict[Card, Outcome] = {}
        self._recovering.clear()
        self._request("start", cards={card: (card.port, card.function) for card in cards or Card})
        try:
            yield outcomes
        finally:
            timeout_s = self._driver_delay_s + 15 if timeout_s is None else timeout_s
            reply = self._request("finish", recovering=sorted(self._recovering), quiet_s=quiet_s, timeout_s=timeout_s)
        outcomes.update(msgspec.convert(reply, dict[Card, Outcome]))
        self._broken |= any(outcome.verdict in {Verdict.DEAD, Verdict.UNBOUND} for outcome in outcomes.values())

    def run_fault(self, fault: Fault, *cards: Card, quiet_s: float = 2.0) -> dict[Card, Outcome]:
        """Restore the bed, inject a fault while the cards (default: all three) are in use, and return the outcomes."""
        self.restore()
        with self.in_use(*cards, quiet_s=quiet_s) as outcomes:
            self.inject(fault, *cards)
        return outcomes

    def pciehp_ports(self) -> set[str]:
        """Return the ports to which pciehp is bound."""
        return self.guest.pciehp_ports()

    def recovery_threads(self) -> dict[int, str]:
        """Return the kernel threads that are inside pcie_do_recovery: their names by process id."""
        found = self.guest.run("/run/busybox grep -ls pcie_do_recovery /proc/[0-9]*/stack || true")
        pids = [int(path.split("/")[2]) for path in found.split()]
        return {pid: self.guest.run(f"cat /proc/{pid}/comm || true") for pid in pids}

    def wait_for_recoveries(self) -> None:
        """Wait until the kernel runs no recovery. One that waits for an already removed device is cut short."""
        self.links.act("unblock", *PORTS)
        while_recovering = self.links.command("unblock", *PORTS)
        self.guest.run(
            f"while /run/busybox grep -qs pcie_do_recovery /proc/[0-9]*/stack; do {while_recovering}; sleep 0.2; done"
        )

    def wait_for_drivers(self, *cards: Card, timeout_s: float = GUEST_TIMEOUT_S) -> bool:
        """Wait until the cards (default: all functions of all cards) have drivers; return False on timeout."""
        functions = [card.function for card in cards] or self._functions
        bound = " && ".join(f"[ -e {_DEVICES}/{function}/driver ]" for function in functions)
        deadline = time.monotonic() + timeout_s
        while self.guest.start(bound).wait()[0] != 0:
            if time.monotonic() > deadline:
                return False
            time.sleep(0.1)
        return True

    def _request(self, method: str, **arguments: Any) -> Any:
        request = shlex.quote(json.dumps([method, arguments]))
        process = self.guest.start(f"echo {request} > {workloads.REQUESTS}; cat {workloads.REPLIES}")
        reply = json.loads(process.wait(GUEST_TIMEOUT_S + arguments.get("timeout_s", 0))[1])
        assert "error" not in reply, f"workloads: {reply['error']}\n{self.guest.dmesg()[-3000:]}"
        return reply["result"]


def _devices(disk: Path, two_functions: bool) -> tuple[str, ...]:
    return (
        *(f"pcie-root-port,id=slot{n},addr={7 + n:#x},chassis={n},slot={n}" for n in (1, 2, 3)),
        f"-drive if=none,id=disk,format=raw,cache=unsafe,file={disk}",
        "nvme,bus=slot1,id=nvme,drive=disk,serial=holdfast",
        f"-netdev user,id=isolated,net={workloads.NETWORK},restrict=on",
        "e1000e,bus=slot2,id=nic,netdev=isolated,romfile=",
        f"edu,bus=slot3,id=slow,addr=0.0,multifunction={'on' if two_functions else 'off'}",
        *(["pci-testdev,bus=slot3,id=no-handlers,addr=0.1"] * two_functions),
    )


@retry_set_up
@contextmanager
def boot_recovery_bed(
    kernel: Kernel,
    directory: Path,
    platform: Platform = Platform.NATIVE,
    *,
    two_functions: bool = False,
    parameters: str = "",
) -> Iterator[RecoveryBed]:
    """Boot the test bed; logs are kept in `directory`. Raises UnavailableError, BuildError.

    `two_functions`: the slow card has a second function without error handlers, so that the kernel's recovery fails.
    `parameters`: additions to the kernel command line.
    """
    disk = directory / "disk"
    with disk.open("wb") as file:
        file.truncate(64 << 20)
    subprocess.run([find_mkfs(), "-q", "-e", "remount-ro", str(disk)], check=True)
    devices = _devices(disk, two_functions)
    # The serial console is slow enough to change the timing of a recovery, hence the log level.
    parameters = f"loglevel=2 {EARLY_TRACING} {parameters}"
    with boot_guest(kernel, directory, devices, parameters, force_native=False) as guest:
        bed = RecoveryBed(guest, kernel, directory, platform, two_functions)
        try:
            yield bed
        finally:
            bed.close()
            if not guest.is_off():
                (directory / "dmesg.txt").write_text(guest.dmesg())
            for name in ("disk", "initramfs"):
                (directory / name).unlink()
