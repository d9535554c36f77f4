"""Drivers of a real host: every driver that Holdfast unbinds is rebound, and no other is bound."""

import asyncio
import contextlib
import shutil
import threading
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.services.kernel import drivers, rebinds
from holdfast.services.kernel.driver_failures import DriverFailures
from holdfast.services.kernel.drivers import SysfsDriverBinder
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.shared.linux import PciSysfs, SysfsError, write_text
from holdfast.shared.pcie import Address, Identity, Topology
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import Lease, LeaseList, Mode, Priority, Role, SavedFunction, Scope
from holdfast.shared.protocol.requests import ChannelState, DriverCall, DriverResult, DriverStep, Vote
from holdfast.shared.runtime import Settings

CARD, OTHER = Address.parse("01:00.0"), Address.parse("02:00.0")
VIRTUAL = Address.parse("01:00.1"), Address.parse("01:00.2"), Address.parse("01:00.3")
BOUND = DriverResult(vote=Vote.NONE, driver="nvme")
NO_DRIVER = DriverResult(vote=Vote.NONE)
HOLD = Lease(
    id="x-1",
    token=0,
    port=CARD,
    priority=Priority.HOLD,
    scope=Scope.LINK_RESET,
    role=Role.COORDINATOR,
    cause="hold",
    holder="c",
    heartbeat_timeout_s=5.0,
    functions=(SavedFunction(address=CARD, identity=Identity(1, 2, 3, 4, 5)),),
)


class FakeSysfs:
    """A fake sysfs tree that binds and unbinds drivers on writes, as the kernel does."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.refuses_bind = False
        self.written: list[tuple[str, str]] = []
        for function in (CARD, OTHER):
            (root / f"sys/bus/pci/devices/{function}").mkdir(parents=True)
            (root / f"sys/bus/pci/devices/{function}/driver_override").write_text("(null)\n")
        for driver, name in product(("nvme", "vfio-pci"), ("bind", "unbind")):
            (root / f"sys/bus/pci/drivers/{driver}").mkdir(parents=True, exist_ok=True)
            (root / f"sys/bus/pci/drivers/{driver}/{name}").write_text("")
        self.bind(CARD)

    def file(self, function: Address, name: str) -> Path:
        return self.root / f"sys/bus/pci/devices/{function}/{name}"

    def bind(self, function: Address, driver: str = "nvme") -> None:
        self.file(function, "driver").symlink_to(f"../../../bus/pci/drivers/{driver}")

    def write(self, file: Path, text: str) -> bool:
        result = write_text(file, text)
        self.written.append((f"{file.parent.name}/{file.name}", text))
        if file.name == "unbind":
            self.file(Address.parse(text), "driver").unlink()
        elif file.name == "bind" and not self.refuses_bind:
            self.bind(Address.parse(text), file.parent.name)
        elif file.name == "sriov_numvfs":
            self.set_vf_count(int(text))
        return result

    def set_vf_count(self, count: int) -> None:
        """Enable `count` virtual functions of the card, each bound to nvme, or disable all."""
        self.file(CARD, "sriov_numvfs").write_text(f"{count}\n")
        for n, virtual_function in enumerate(VIRTUAL):
            if n < count:
                self.file(CARD, f"virtfn{n}").symlink_to(f"../{virtual_function}")
                self.file(virtual_function, "driver_override").parent.mkdir()
                self.file(virtual_function, "driver_override").write_text("(null)\n")
                self.bind(virtual_function)
            else:
                self.file(CARD, f"virtfn{n}").unlink()
                shutil.rmtree(self.file(virtual_function, "driver").parent)


@pytest.fixture
def sysfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSysfs:
    fake = FakeSysfs(tmp_path / "root")
    monkeypatch.setattr(drivers, "write_text", fake.write)
    return fake


def make_drivers(sysfs: FakeSysfs, mode: Mode = Mode.GUARD) -> SysfsDriverBinder:
    return SysfsDriverBinder(mode, sysfs.root / "run/holdfast", 5.0, PciSysfs(sysfs.root))


def make_call(step: DriverStep, function: Address = CARD) -> DriverCall:
    return DriverCall(function=function, step=step)


async def test_p3_unbound_driver_is_rebound_even_after_a_restart(sysfs: FakeSysfs) -> None:
    assert await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND)) == BOUND
    assert not sysfs.file(CARD, "driver").is_symlink()
    restarted = make_drivers(sysfs)
    assert await restarted.handle_call(make_call(DriverStep.BIND)) == BOUND
    assert sysfs.written == [("nvme/unbind", str(CARD)), ("nvme/bind", str(CARD))]
    sysfs.file(CARD, "driver").unlink()
    assert await restarted.handle_call(make_call(DriverStep.BIND)) == NO_DRIVER, "it was given back once"


async def test_p3_vfs_are_disabled_for_a_reset_and_return_with_their_drivers(
    sysfs: FakeSysfs,
) -> None:
    sysfs.set_vf_count(3)
    for virtual_function in VIRTUAL[1:]:
        sysfs.file(virtual_function, "driver").unlink()
    sysfs.bind(VIRTUAL[1], "vfio-pci")
    # A VF and its PF may be called in any order.
    await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND, VIRTUAL[0]))
    await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND))
    assert not sysfs.file(CARD, "virtfn0").is_symlink()
    assert sysfs.written[-2:] == [(f"{CARD}/sriov_numvfs", "0"), ("nvme/unbind", str(CARD))]
    restarted = make_drivers(sysfs)
    assert restarted.unbound_functions == (CARD,)
    assert await restarted.handle_call(make_call(DriverStep.BIND)) == BOUND
    assert [PciSysfs(sysfs.root).driver_name(virtual_function) for virtual_function in VIRTUAL] == [
        "nvme",
        "vfio-pci",
        None,
    ]


async def test_vfs_return_with_the_driver_override_that_each_had(sysfs: FakeSysfs) -> None:
    sysfs.set_vf_count(3)
    overrides = ["", "nvme", "none"]
    for virtual_function, override, driver in zip(VIRTUAL, overrides, ("vfio-pci", "nvme", ""), strict=True):
        sysfs.file(virtual_function, "driver_override").write_text(override or "(null)")
        sysfs.file(virtual_function, "driver").unlink()
        if driver:
            sysfs.bind(virtual_function, driver)
    await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND))
    await make_drivers(sysfs).handle_call(make_call(DriverStep.BIND))
    written = dict(sysfs.written)
    assert [written[f"{function}/driver_override"].strip() for function in VIRTUAL] == overrides


@pytest.mark.parametrize("is_another", [False, True])
async def test_p2_vfs_return_after_a_crash_during_bind_only_on_the_same_card(
    sysfs: FakeSysfs, is_another: bool
) -> None:
    sysfs.set_vf_count(3)
    await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND))
    if is_another:
        device_dir = sysfs.file(CARD, "driver").parent
        shutil.copytree(device_dir, device_dir.with_name("new"))
        shutil.rmtree(device_dir)
        device_dir.with_name("new").rename(device_dir)
    sysfs.bind(CARD)
    restarted = make_drivers(sysfs)
    assert await restarted.handle_call(make_call(DriverStep.BIND)) == BOUND
    assert sysfs.file(CARD, "virtfn0").is_symlink() is not is_another
    assert restarted.unbound_functions == ()


async def test_function_without_a_driver_stays_unbound(sysfs: FakeSysfs) -> None:
    host_drivers = make_drivers(sysfs)
    for step in (DriverStep.UNBIND, DriverStep.BIND, DriverStep.RESET_PREPARE, DriverStep.RESET_DONE):
        assert await host_drivers.handle_call(make_call(step, OTHER)) == NO_DRIVER
    assert sysfs.written == []


async def test_driver_override_set_meanwhile_prevents_the_rebind(sysfs: FakeSysfs) -> None:
    host_drivers = make_drivers(sysfs)
    await host_drivers.handle_call(make_call(DriverStep.UNBIND))
    sysfs.file(CARD, "driver_override").write_text("vfio-pci\n")
    assert await host_drivers.handle_call(make_call(DriverStep.BIND)) == NO_DRIVER


async def test_driver_is_unbound_from_reset_prepare_to_reset_done(sysfs: FakeSysfs) -> None:
    host_drivers = make_drivers(sysfs)
    assert await host_drivers.handle_call(make_call(DriverStep.RESET_PREPARE)) == DriverResult(
        vote=Vote.UNBOUND, driver="nvme"
    )
    assert await host_drivers.handle_call(make_call(DriverStep.RESET_DONE)) == BOUND


@pytest.mark.parametrize("step", [DriverStep.ERROR_DETECTED, DriverStep.MMIO_ENABLED])
async def test_error_callbacks_vote_no_handler(sysfs: FakeSysfs, step: DriverStep) -> None:
    assert await make_drivers(sysfs).handle_call(make_call(step)) == DriverResult(vote=Vote.NO_HANDLER, driver="nvme")


async def test_failed_rebind_votes_disconnect(sysfs: FakeSysfs) -> None:
    host_drivers = make_drivers(sysfs)
    await host_drivers.handle_call(make_call(DriverStep.UNBIND))
    sysfs.refuses_bind = True
    assert await host_drivers.handle_call(make_call(DriverStep.BIND)) == DriverResult(vote=Vote.DISCONNECT)


async def test_kernel_resets_a_bound_function_if_it_has_a_reset_method(sysfs: FakeSysfs) -> None:
    host_drivers = make_drivers(sysfs)
    assert await host_drivers.handle_call(make_call(DriverStep.RESET)) == DriverResult(
        vote=Vote.DISCONNECT, driver="nvme"
    )
    sysfs.file(CARD, "reset").write_text("")
    assert await host_drivers.handle_call(make_call(DriverStep.RESET)) == DriverResult(
        vote=Vote.RECOVERED, driver="nvme"
    )
    assert sysfs.written[-1] == (f"{CARD}/reset", "1")
    sysfs.file(OTHER, "reset").write_text("")
    assert await host_drivers.handle_call(make_call(DriverStep.RESET, OTHER)) == DriverResult(vote=Vote.RECOVERED), (
        "without a driver, too"
    )


def bind_gpu_driver(sysfs: FakeSysfs) -> None:
    shutil.copytree(sysfs.root / "sys/bus/pci/drivers/nvme", sysfs.root / "sys/bus/pci/drivers/nvidia")
    sysfs.bind(OTHER, "nvidia")
    sysfs.file(OTHER, "reset").write_text("")


async def test_driver_without_reset_callbacks_is_unbound_for_a_reset_by_the_kernel(sysfs: FakeSysfs) -> None:
    bind_gpu_driver(sysfs)
    assert await make_drivers(sysfs).handle_call(make_call(DriverStep.RESET, OTHER)) == DriverResult(
        vote=Vote.UNBOUND, driver="nvidia"
    )
    assert [file for file, _ in sysfs.written] == ["nvidia/unbind", f"{OTHER}/reset", "nvidia/bind"]
    assert (await make_drivers(sysfs).handle_call(make_call(DriverStep.SLOT_RESET, OTHER))).vote is Vote.NO_HANDLER


def test_unbind_that_ends_after_the_timeout_is_not_followed_by_a_reset(sysfs: FakeSysfs) -> None:
    bind_gpu_driver(sysfs)
    late = SysfsDriverBinder(Mode.GUARD, sysfs.root / "run/holdfast", 0.0, PciSysfs(sysfs.root))
    with pytest.raises(SysfsError, match="not reset"):
        late._execute_call(make_call(DriverStep.RESET, OTHER))
    assert [file for file, _ in sysfs.written] == ["nvidia/unbind", "nvidia/bind"]


async def test_reset_rebinds_after_a_crash_but_not_inside_an_unbinding_hold(sysfs: FakeSysfs) -> None:
    bind_gpu_driver(sysfs)
    make_drivers(sysfs)._unbind_driver(OTHER, "nvidia", for_reset=True)
    assert (await make_drivers(sysfs).handle_call(make_call(DriverStep.RESET, OTHER))).driver == "nvidia"
    await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND, OTHER))
    assert await make_drivers(sysfs).handle_call(make_call(DriverStep.RESET, OTHER)) == DriverResult(
        vote=Vote.RECOVERED
    )


@pytest.mark.parametrize("step", [DriverStep.SLOT_RESET, DriverStep.RESET_DONE])
@pytest.mark.parametrize(("state", "vote"), [("live", Vote.RECOVERED), ("dead", Vote.DISCONNECT)])
async def test_nvme_controller_is_restarted_and_must_be_live(
    sysfs: FakeSysfs, step: DriverStep, state: str, vote: Vote
) -> None:
    controller = sysfs.file(CARD, "nvme/nvme0")
    controller.mkdir(parents=True)
    (controller / "reset_controller").write_text("")
    (controller / "state").write_text(f"{state}\n")
    assert (await make_drivers(sysfs).handle_call(make_call(step))).vote is vote
    assert (controller / "reset_controller").read_text() == "1"


@pytest.mark.parametrize(("state", "vote"), [("live", Vote.RECOVERED), ("dead", Vote.UNBOUND)])
async def test_reset_by_the_kernel_rebinds_nvme_only_if_it_has_given_up(
    sysfs: FakeSysfs, state: str, vote: Vote
) -> None:
    sysfs.file(CARD, "nvme/nvme0").mkdir(parents=True)
    sysfs.file(CARD, "nvme/nvme0/state").write_text(f"{state}\n")
    sysfs.file(CARD, "reset").write_text("")
    assert await make_drivers(sysfs).handle_call(make_call(DriverStep.RESET)) == DriverResult(vote=vote, driver="nvme")


async def test_mode_observe_touches_no_driver(sysfs: FakeSysfs) -> None:
    refused = await make_drivers(sysfs, Mode.OBSERVE).handle_call(make_call(DriverStep.UNBIND))
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.POLICY
    assert sysfs.written == []


async def test_replacement_card_is_untouched_by_the_pulled_cards_recovery(sysfs: FakeSysfs) -> None:
    host_drivers = make_drivers(sysfs, Mode.PROTECT)
    await host_drivers.handle_call(DriverCall(function=CARD, step=DriverStep.UNBIND, channel=ChannelState.FROZEN))
    device_dir = sysfs.file(CARD, "driver").parent
    device_dir.rename(sysfs.root / "pulled")
    device_dir.mkdir()
    sysfs.bind(CARD, "vfio-pci")
    sysfs.written.clear()

    assert await host_drivers.handle_call(make_call(DriverStep.BIND)) == DriverResult(vote=Vote.NONE, driver="vfio-pci")
    assert (sysfs.written, host_drivers.unbound_functions) == ([], ())


async def test_rebind_that_ends_after_its_timeout_ends_the_failure(
    sysfs: FakeSysfs, monkeypatch: pytest.MonkeyPatch
) -> None:
    kernel = LinuxHost(Settings(mode=Mode.GUARD, run_dir=sysfs.root / "run", driver_s=0.5), PciSysfs(sysfs.root))
    failures, may_return = DriverFailures(kernel, {}, is_new_boot=False), threading.Event()

    def probe_slowly(file: Path, text: str) -> bool:
        return sysfs.write(file, text) and may_return.wait(30)  # sysfs has the driver's link during the probe

    await kernel.drivers.handle_call(make_call(DriverStep.UNBIND))
    monkeypatch.setattr(drivers, "write_text", probe_slowly)
    bind = make_call(DriverStep.BIND)
    failures.on_call_done(bind, await kernel.drivers.handle_call(bind), was_recovered=False)
    during_probe = failures.read_states().failed
    may_return.set()
    async with asyncio.timeout(30):
        while kernel.drivers.unbound_functions:  # noqa: ASYNC110 - the thread signals nothing
            await asyncio.sleep(0.01)
    assert (during_probe, failures.read_states().failed) == ((CARD,), ())


@contextlib.asynccontextmanager
async def run_rebinds(binder, monkeypatch, lease_list):
    """Yield the pending rebinds, and a coroutine function that waits for some of their polls."""
    monkeypatch.setattr(rebinds, "POLL_S", 0.001)
    pending = rebinds.PendingRebinds(binder)

    async def list_leases():
        return lease_list()

    async def wait_for_polls():
        for _ in range(20):
            await asyncio.sleep(0.002)

    async def read_topology():
        return Topology()

    fabric = SimpleNamespace(list_leases=list_leases, read_topology=read_topology)
    task = asyncio.create_task(pending.run(fabric, lambda call, execute: execute(call)))
    try:
        yield pending, wait_for_polls
    finally:
        task.cancel()


async def wait_until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 - the thread signals nothing
            await asyncio.sleep(0.002)


async def test_p2_mode_observe_rebinds_leftover_drivers_after_the_lease_ends(sysfs, monkeypatch):
    await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND))
    leases = [HOLD]
    binder = make_drivers(sysfs, Mode.OBSERVE)
    async with run_rebinds(binder, monkeypatch, lambda: LeaseList(leases=tuple(leases))) as (_, wait_for_polls):
        await wait_for_polls()
        assert not sysfs.file(CARD, "driver").is_symlink()
        leases.clear()
        await wait_until(sysfs.file(CARD, "driver").is_symlink)


@pytest.mark.parametrize(("quarantined", "is_rebound"), [(CARD, False), (OTHER, True)])
async def test_only_a_quarantine_of_its_own_port_keeps_a_leftover_driver_unbound(
    sysfs, monkeypatch, quarantined, is_rebound
):
    await make_drivers(sysfs).handle_call(make_call(DriverStep.UNBIND))
    lease_list = LeaseList(leases=(), quarantines=(SimpleNamespace(functions=[SimpleNamespace(address=quarantined)]),))
    async with run_rebinds(make_drivers(sysfs), monkeypatch, lambda: lease_list) as (pending, _):
        await wait_until(lambda: not pending.has_work)
    assert sysfs.file(CARD, "driver").is_symlink() is is_rebound


@pytest.mark.parametrize("is_other_process", [False, True])
async def test_a_driver_is_bound_again_however_late_its_unbind_ends(sysfs, monkeypatch, is_other_process):
    may_return = threading.Event()

    def unbind_slowly(file, text):
        return sysfs.write(file, text) and (file.name != "unbind" or may_return.wait(30))

    def make_binder():
        return SysfsDriverBinder(Mode.GUARD, sysfs.root / "run", 0.2, PciSysfs(sysfs.root))

    monkeypatch.setattr(drivers, "write_text", unbind_slowly)
    binder = make_binder()
    if is_other_process:
        await binder.handle_call(make_call(DriverStep.UNBIND))
        await wait_until(lambda: sysfs.written)
        binder = make_binder()
    async with run_rebinds(binder, monkeypatch, lambda: LeaseList(leases=())) as (pending, wait_for_polls):
        if not is_other_process:
            assert (await pending.handle_call(make_call(DriverStep.UNBIND))).vote is Vote.DISCONNECT
            await wait_until(lambda: sysfs.written)
        await wait_for_polls()
        assert (binder.busy_functions, pending.has_work) == ((CARD,), False)
        assert [file for file, _ in sysfs.written] == ["nvme/unbind"], "a bind would block this process too"
        may_return.set()
        await wait_until(sysfs.file(CARD, "driver").is_symlink)
