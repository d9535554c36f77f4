"""No device may be reset while pciehp is bound or unbound, or the kernel crashes or loses the card."""

import asyncio
import contextlib
import threading
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from holdfast.services.fabric.hardware.interface import ResetMechanisms
from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.fabric.linux import reset_inhibit, sysfs_changes
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.services.fabric.port_owner import DisabledResetStore
from holdfast.services.fabric.rules.modes import has_changes_to_undo
from holdfast.shared.handover.protect_risks import RiskKind
from holdfast.shared.linux import PciSysfs, SysfsError
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Close, ListLeases, Mode, PortService, Priority, ReadPortState
from holdfast.shared.runtime import timeouts

from .fabric_requests import acquire_lease
from .fake_hardware import HOTPLUG, ROOT, UP, FabricRig, make_config_space
from .linux_tree import PCIEHP, LinuxTree, record_reads

METHODS = "flr bus"
_PCIEHP = "sys/bus/pci_express/drivers/pciehp"
_VFIO = "sys/bus/pci/drivers/vfio-pci"
_RESET_METHOD_FILE = f"sys/bus/pci/devices/{UP}/reset_method"


@pytest.fixture
def host(tree: LinuxTree) -> LinuxTree:
    """Return a host with a pciehp slot whose card belonged to a virtual machine that has exited."""
    tree.add(ROOT, make_config_space(reg.DeviceType.ROOT_PORT, bus=(1, 1), slot=HOTPLUG).to_bytes(), driver="pcieport")
    tree.add(UP, make_config_space(reg.DeviceType.ENDPOINT, serial=0x22).to_bytes(), above=ROOT, driver="vfio-pci")
    tree.add_service(ROOT, PCIEHP)
    tree.file(_RESET_METHOD_FILE, f"{METHODS}\n")
    for name in ("bind", "unbind"):
        tree.file(f"{_VFIO}/{name}")
    return tree


def binding_state(host: LinuxTree) -> tuple[str, bool, bool]:
    """Return the card's reset methods, whether its driver is bound, and whether pciehp is bound."""
    card, port = host.directory(UP), host.directory(ROOT)
    bound = ((card / "driver").is_symlink(), (port / f"{ROOT}:{PCIEHP}/driver").is_symlink())
    return ((card / "reset_method").read_text().strip(), *bound)


async def test_resets_are_disabled_around_pciehp_bind_and_unbind(host: LinuxTree) -> None:
    kernel = LinuxHardware(Mode.GUARD, lambda: False, host.root).kernel
    for change, file in ((kernel.unbind_services, "unbind"), (kernel.bind_services, "bind")):
        host.written.clear()
        await change(ROOT, PortService.HOTPLUG)
        index = host.written.index((f"{_PCIEHP}/{file}", f"{ROOT}:{PCIEHP}"))
        assert host.written[:index] == [
            *[(f"{_VFIO}/unbind", str(UP))] * (file == "unbind"),  # that recreates /dev/vfio/N
            (_RESET_METHOD_FILE, "flr"),  # it leaves the link up
        ]
        assert binding_state(host)[:2] == (METHODS, True)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_reset_files_that_reset_method_does_not_govern_are_closed(host, is_interrupted) -> None:
    host.directory(UP).joinpath("reset_method").unlink()  # before Linux 5.15
    files = [host.directory(UP) / "reset", host.file(f"sys/bus/pci/devices/{ROOT}/reset_subordinate")]
    sysfs, recorded = PciSysfs(host.root), {}
    files[0].chmod(0o660)  # by a udev rule
    files[1].chmod(0o200)
    with contextlib.suppress(asyncio.CancelledError):
        async with reset_inhibit.inhibit_resets(sysfs, ROOT, recorded, may_be_open=True):
            assert [file.stat().st_mode & 0o222 for file in files] == [0, 0]
            if is_interrupted:
                raise asyncio.CancelledError
    if is_interrupted:
        await reset_inhibit.allow_resets(sysfs, ROOT, recorded)  # as the next fabric does
    assert [file.stat().st_mode & 0o777 for file in files] == [0o660, 0o200]


async def test_resets_are_allowed_again_if_they_cannot_all_be_disabled(host, monkeypatch) -> None:
    async def fail_to_unbind(*arguments):
        if "unbind" in arguments:
            raise SysfsError("no process")

    monkeypatch.setattr(reset_inhibit, "bind_or_unbind_driver", fail_to_unbind)
    recorded = {}
    with pytest.raises(SysfsError):
        async with reset_inhibit.inhibit_resets(PciSysfs(host.root), ROOT, recorded, may_be_open=True):
            pass
    assert (binding_state(host)[0], recorded) == (METHODS, {})


def open_card(host: LinuxTree) -> None:
    """Simulate a process that has the card open."""
    host.link(f"sys/bus/pci/devices/{UP}/iommu_group", host.root / "sys/kernel/iommu_groups/9")
    host.file("proc/312/comm", "python\n")
    (host.root / "proc/312/fd").mkdir()
    (host.root / "proc/312/fd/7").symlink_to("/dev/vfio/9")


async def test_pciehp_stays_bound_while_a_process_has_the_card_open(host: LinuxTree) -> None:
    open_card(host)
    kernel = LinuxHardware(Mode.GUARD, lambda: False, host.root).kernel
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert host.written == []
    assert binding_state(host) == (METHODS, True, True)
    (host.root / "proc/312/fd/7").unlink()
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host) == (METHODS, True, False)


async def test_mode_own_does_not_wait_for_a_virtual_machine(host: LinuxTree) -> None:
    open_card(host)
    kernel = LinuxHardware(Mode.OWN, lambda: False, host.root).kernel
    await kernel.unbind_services(ROOT, PortService.HOTPLUG | PortService.AER)
    assert binding_state(host) == (METHODS, True, False)
    assert not [file for file, _ in host.written if file.startswith(_VFIO)]


async def test_pciehp_is_rebound_without_unbinding_an_open_card(host: LinuxTree) -> None:
    kernel = LinuxHardware(Mode.GUARD, lambda: False, host.root).kernel
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    open_card(host)
    host.written.clear()
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host) == (METHODS, True, True)
    assert not [file for file, _ in host.written if file.startswith(_VFIO)]


async def test_reset_method_that_needs_pciehp_is_restored_with_it(host: LinuxTree) -> None:
    host.needs_pciehp = {"bus"}
    kernel = LinuxHardware(Mode.GUARD, lambda: False, host.root).kernel
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host) == ("flr", True, False)
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host) == (METHODS, True, True)


async def test_resets_disabled_by_an_operator_stay_disabled(host: LinuxTree) -> None:
    host.file(_RESET_METHOD_FILE, "\n")
    await LinuxHardware(Mode.GUARD, lambda: False, host.root).kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host)[0] == ""


@pytest.mark.parametrize(
    "writer",
    [
        ("python", "-I", "-S", "-c", sysfs_changes._UNBIND_AFTER_READ_SCRIPT),
        ("sh", "-c", sysfs_changes._WRITE_IN_ORDER_SCRIPT, "sh"),
    ],
    ids=["unbind", "write"],
)
async def test_resets_stay_disabled_until_a_dead_fabrics_unbind_finishes(
    host: LinuxTree, monkeypatch: pytest.MonkeyPatch, writer
) -> None:
    monkeypatch.setattr(sysfs_changes, "_EXIT_POLL_INTERVAL_S", 0.0)
    (host.directory(ROOT) / f"{ROOT}:{PCIEHP}/driver").unlink()  # the kernel unlinks it before the unbind ends
    host.file(_RESET_METHOD_FILE, "\n")
    arguments = (*writer, f"/{_PCIEHP}/unbind", f"{ROOT}:{PCIEHP}", "")
    process = host.file("proc/312/cmdline", "\0".join(arguments))
    pending: Any = {ROOT: (ResetMechanisms(UP, METHODS),)}
    kernel = LinuxHardware(Mode.GUARD, lambda: False, host.root, disabled_resets=pending).kernel

    kernel.resume_interrupted_changes()
    await asyncio.sleep(0.05)
    assert (binding_state(host)[0], list(kernel.pending_change_ages())) == ("", [ROOT])
    process.unlink()
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host) == (METHODS, True, True)


class HostRig(FabricRig):
    """A fabric on the generated host. Its predecessor still waits for the kernel when the next one starts."""

    def __init__(self, path: Path, host: LinuxTree) -> None:
        super().__init__(path)
        self._host = host
        self._waiting: list[LinuxHardware] = []  # keeps them and their tasks from being collected

    def __getattr__(self, name: str) -> Any:
        """Delegate to the currently open ledger, which the store of pending reset methods uses."""
        return getattr(self.ledger, name)

    async def start(self) -> FabricRig:
        pending: Any = DisabledResetStore(cast("Ledger", self))
        hardware = LinuxHardware(
            Mode.GUARD, lambda: has_changes_to_undo(self.ledger.state), self._host.root, disabled_resets=pending
        )
        self._waiting.append(hardware)
        self.hardware = cast("Any", hardware)
        await super().start()
        hardware.kernel.resume_interrupted_changes()
        return self


async def test_kernel_delay_is_reported_with_the_blocking_process(
    host: LinuxTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.0)
    open_card(host)
    rig = HostRig(tmp_path / "ledger", host)
    await rig.start()
    assert (await rig.send(ListLeases(), None)).delays == ()
    host.block_after_writes = 0
    hardware: Any = rig.hardware
    await hardware.kernel.remove_function(UP)
    (host.directory(UP) / "driver").unlink()  # the kernel does that before it waits
    (port_delay,) = (await rig.send(ReadPortState(port=ROOT, operations=()), None)).related_leases.delays
    assert port_delay.port == ROOT
    (delay,) = (await rig.send(ListLeases(), None)).delays
    assert (delay.port, delay.program) == (ROOT, "vfio/9 is open in python (312)")


@pytest.mark.parametrize("stops_at", range(15))
async def test_p2_next_fabric_restores_all_bindings_after_a_crash_at_any_write(
    host: LinuxTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stops_at: int
) -> None:
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.05)
    before, rig = binding_state(host), HostRig(tmp_path / "ledger", host)
    await rig.start()
    host.block_after_writes = stops_at
    lease = await acquire_lease(rig, ROOT, Priority.USER)
    await rig.send(Close(token=lease.token))
    host.block_after_writes = None
    await rig.restart()
    while has_changes_to_undo(rig.ledger.state):
        await asyncio.sleep(0)
        await rig.fabric.port_owner.reconcile_locked()
    assert binding_state(host) == before


async def test_no_reset_method_restore_for_switch_without_one(host: LinuxTree) -> None:
    (host.directory(UP) / "pci_bus").mkdir()
    host.needs_pciehp = {"bus"}
    pending: dict[Address, tuple[ResetMechanisms, ...]] = {}
    kernel = LinuxHardware(Mode.GUARD, lambda: False, host.root, disabled_resets=pending).kernel
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert pending == {}


async def test_the_methods_of_a_function_that_shares_its_bus_are_left_alone(host: LinuxTree) -> None:
    host.add(Address.parse("01:00.1"), bytes(256), above=ROOT)
    await LinuxHardware(Mode.GUARD, lambda: False, host.root).kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host) == (METHODS, True, False)
    assert _RESET_METHOD_FILE not in dict(host.written)


@pytest.mark.parametrize("opened_since", [False, True])
async def test_proc_is_rescanned_only_if_the_card_was_opened_since_the_use_check(
    host: LinuxTree, monkeypatch: pytest.MonkeyPatch, opened_since: bool
) -> None:
    walk = Mock(wraps=reset_inhibit.read_vfio_users)
    monkeypatch.setattr(reset_inhibit, "read_vfio_users", walk)
    open_card(host)
    descriptor = host.root / "proc/312/fd/7"
    descriptor.unlink()
    kernel = LinuxHardware(Mode.GUARD, lambda: False, host.root).kernel
    await kernel.find_device_uses((UP,))
    host.file(f"sys/bus/pci/devices/{UP}/enable", f"{opened_since:d}\n")
    if opened_since:
        descriptor.symlink_to("/dev/vfio/9")

    await kernel.unbind_services(ROOT, PortService.HOTPLUG)

    assert walk.call_count == opened_since
    assert binding_state(host) == (METHODS, True, opened_since)


async def test_an_accepted_vfio_risk_leaves_the_driver_with_its_process(host: LinuxTree) -> None:
    open_card(host)
    kernel = LinuxHardware(Mode.PROTECT, lambda: False, host.root, overrides={(ROOT, RiskKind.VFIO)}).kernel
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert binding_state(host) == (METHODS, True, False)
    assert not [file for file, _ in host.written if file.startswith(_VFIO)]


async def test_the_unbind_follows_the_read_that_waits_for_a_reset(host: LinuxTree, monkeypatch) -> None:
    file, reset_ends = host.root / _PCIEHP / "unbind", threading.Event()
    reads = record_reads(monkeypatch, lambda function: function != str(UP) or reset_ends.wait())
    unbind = asyncio.create_task(sysfs_changes.unbind_after_resets(file, "service", host.directory(UP)))
    await asyncio.wait({unbind}, timeout=0.2)
    text_during_reset = file.read_text()
    reset_ends.set()
    await unbind
    assert (text_during_reset, file.read_text()) == ("", "service\n")
    assert {read for read in reads if read[0] == str(UP)} == {(str(UP), 0, 4)}


async def test_an_unbind_needs_no_card_and_fails_only_if_pciehp_stays_bound(host: LinuxTree) -> None:
    file = host.root / _PCIEHP / "unbind"
    await sysfs_changes.unbind_after_resets(file, "service", host.root / "removed")
    assert file.read_text() == "service\n"
    file.unlink()
    file.mkdir()  # the write fails
    await sysfs_changes.unbind_after_resets(file, "service", None)
    host.file(f"{_PCIEHP}/service")
    with pytest.raises(SysfsError):
        await sysfs_changes.unbind_after_resets(file, "service", None)
