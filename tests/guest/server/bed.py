"""The server test bed: boot it, operate its slots, and run Holdfast on it in mode protect."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from holdfast.shared.protocol.fabric import Mode
from tests.guest import fork_server
from tests.guest.guest import Guest, boot_guest, retry_set_up
from tests.guest.holdfast import GUEST_SERVICES, PROTECT_DRIVES, Holdfast, precompile, services_for_mode
from tests.guest.kernels import Kernel
from tests.guest.links import Action, LinkPorts, load_modules

from . import guest_nats
from .hardware import PARAMETERS, TIMEOUTS, set_up_server
from .inventory import Inventory
from .layout import NIC, PAIR, PROTECTED_PORTS, SLOTS, SWITCH_B, Slot, create_devices, delete_disks
from .mirror import MOUNT_POINT, Mirror
from .programs import load_kexec_kernel, start_udevd

LEDGER: Final = f"{MOUNT_POINT}/holdfast/fabric.ledger"
SERVICES: Final = services_for_mode(Mode.PROTECT)
# A soft lockup leaves its stack on the console.
_PARAMETERS: Final = f"{PARAMETERS} softlockup_panic=1 net.ifnames=1 pci=pcie_bus_perf"
_EMPTY_S: Final = 2.0  # for the end of a removal, so that seating the card is a hot-add and not a swap


class ServerBed:
    """A booted server. `guest` is its shell, `links` controls its ports, and `holdfast` is set while that runs."""

    links: LinkPorts

    def __init__(self, guest: Guest, kernel: Kernel, directory: Path) -> None:
        self.guest, self.kernel = guest, kernel
        self.holdfast: Holdfast | None = None
        self.protects_drives = True  # whether it sets the override `drive`
        self.mirror = Mirror(guest)
        self._nats = guest_nats.GuestNats(guest)
        self._directory = directory
        self._starts = 0
        self._set_up()
        self.mirror.create()
        self._nats.start()

    def _set_up(self) -> None:
        start_udevd(self.guest)
        load_modules(self.guest, self.kernel, "max_payload", "own_power")
        self.links = set_up_server(self.guest, self.kernel)
        self.reseat(NIC, PAIR, SWITCH_B)  # a rescan does not set payload sizes as a boot does, but pciehp does
        fork_server.prepare(self.guest)  # its imports run meanwhile

    def inventory(self) -> Inventory:
        return Inventory(self.guest)

    def wait_until_settled(self) -> None:
        """Wait until every card is set up and the NIC is up.

        While Holdfast runs, also wait until all slots are protected.
        """

        def is_complete() -> bool:
            inventory = self.inventory()
            return all(map(inventory.is_complete, SLOTS)) and inventory.is_named()

        self.guest.eventually(is_complete, "all cards with their drivers and names")
        self.set_nic(up=True)
        if self.holdfast is not None:
            self.holdfast.wait_for_slots(*self._protected_ports)

    @property
    def _protected_ports(self) -> tuple[str, ...]:
        return PROTECTED_PORTS if self.protects_drives else (NIC.port, PAIR.port)

    def set_nic(self, *, up: bool) -> None:
        """Bring the interface of the NIC up or down."""
        name = self.inventory().functions[NIC.function].interface
        state = f"10.0.{NIC.bus}.15 netmask 255.255.255.0 up" if up else "down"
        self.guest.run(f"/run/busybox ifconfig {name} {state}")

    def pull(self, *slots: Slot, action: Action = "pull", undisturbed_s: float = 0.0) -> None:
        """Pull cards, and wait until the kernel has removed them. The first check follows after `undisturbed_s`."""
        self.links.act(action, *(slot.port for slot in slots))
        time.sleep(undisturbed_s)
        self.guest.eventually(
            lambda: not self.inventory().below(*slots), f"the removal of {', '.join(map(str, slots))}"
        )

    def seat(self, *slots: Slot) -> None:
        """Seat cards that were pulled, and wait until the server has settled."""
        ports = [slot.port for slot in slots]
        self.links.act("unblock", *ports)
        time.sleep(_EMPTY_S)
        self.links.act("restore", *ports)
        self.wait_until_settled()

    def reseat(self, *slots: Slot) -> None:
        """Pull cards and seat them again."""
        self.pull(*slots)
        self.seat(*slots)

    def start_holdfast(self, *slots: str) -> Holdfast:
        """Start the services, and wait until these slots, or all, are protected."""
        assert self.holdfast is None
        self._starts += 1
        self._log_directory.mkdir()
        self.guest.run(f"mkdir -p {Path(LEDGER).parent}")
        settings = {"HOLDFAST_NATS_URL": guest_nats.GUEST_URL, "HOLDFAST_LEDGER": LEDGER}
        self.holdfast = Holdfast(
            self.guest,
            self._nats,
            Mode.PROTECT,
            "server",
            self._log_directory,
            settings=PROTECT_DRIVES if self.protects_drives else None,
            timeouts=TIMEOUTS,
            guest_settings=settings,
        )
        self.holdfast.start_together(*SERVICES)
        self.holdfast.wait_for_slots(*(slots or self._protected_ports))
        return self.holdfast

    def stop_holdfast(self) -> None:
        """Stop Holdfast, if it runs, as `systemctl stop holdfast.target` does: the fabric last, then `--put-back`."""
        if self.holdfast is None:
            return
        for service in reversed(SERVICES):
            if self.holdfast.is_running(service):
                self.holdfast.kill(service, signal.SIGTERM)
        self.holdfast.put_back()
        self._save_service_logs()
        self.holdfast = None

    @contextmanager
    def protected(self) -> Iterator[Holdfast]:
        """Run Holdfast during the block. After an exception it keeps running, so that the guest can be inspected."""
        yield self.start_holdfast()
        self.stop_holdfast()

    def reboot(self, *, kexec: bool = False) -> Inventory:
        """Start a new kernel without stopping any service; return the devices that it finds at boot.

        Afterwards the server is set up again with its old mirror, and Holdfast does not run.
        """
        if kexec:
            command = load_kexec_kernel(self.guest, self.kernel.image, self._directory / "initramfs")
        else:
            command = "/run/busybox reboot -f"
        self._save_kernel_log(f"dmesg-before-{'kexec' if kexec else 'reboot'}.txt")
        self._save_service_logs()
        self.guest.reboot(command)
        self._stop_outside_services()  # not earlier, or the fabric would return the slots to pciehp
        found = self.inventory()
        self._set_up()
        self.mirror.assemble()
        self._nats.start()
        return found

    def close(self) -> None:
        """Stop the processes outside the guest, and save the guest's logs unless it has crashed."""
        with suppress(OSError, ValueError):  # the agent's connection is closed or times out
            self._save_service_logs()
            self._save_kernel_log("dmesg.txt")
            (self._directory / "nats.log").write_text(self.guest.run(f"cat {guest_nats.LOG}"))
        self._stop_outside_services()

    @property
    def _log_directory(self) -> Path:
        return self._directory / f"{self._starts}-protect"

    def _stop_outside_services(self) -> None:
        if self.holdfast is not None:
            self.holdfast.stop()
        self.holdfast = None

    def _save_service_logs(self) -> None:
        """Keep the logs of the guest's services beside those of the others."""
        if self.holdfast is not None:
            for service in GUEST_SERVICES:
                (self._log_directory / f"{service}.log").write_text(self.holdfast.log(service))

    def _save_kernel_log(self, name: str) -> None:
        (self._directory / name).write_text(self.guest.dmesg())


@retry_set_up
@contextmanager
def boot_server_bed(kernel: Kernel, directory: Path) -> Iterator[ServerBed]:
    """Boot the server; logs are kept in `directory`. Raises UnavailableError, BuildError."""
    precompile()
    try:
        with boot_guest(kernel, directory, create_devices(directory), _PARAMETERS, force_native=False) as guest:
            bed = ServerBed(guest, kernel, directory)
            try:
                yield bed
            finally:
                bed.close()
    finally:
        delete_disks(directory)
        (directory / "initramfs").unlink(missing_ok=True)
