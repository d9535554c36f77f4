"""The choice of protected slots, its gains against Linux alone, and the features of the slots that stay with pciehp.

Mode guard leaves every slot to pciehp, so it stands for Linux alone.
"""

import asyncio

import pytest

from holdfast.services.fabric import takeovers
from holdfast.services.kernel import slots
from holdfast.services.kernel.host import KernelEventActor
from holdfast.shared.base.errors import Failure
from holdfast.shared.handover.slot_choice import SLOT_CHOICE_TABLE
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Mode, Use, UseKind
from tests.simulated import simulated
from tests.simulation.holds.host import start_host
from tests.simulation.holds.shapes import Shape
from tests.topologies import card, function, port

pytestmark = simulated()
PORT, CARD = "0000:00:01.0", "0000:01:00.0"
DRIVE, NIC, GPU = ({"class": code} for code in (0x010802, 0x020000, 0x030200))
NEW_KERNEL = {"ignores_own_resets": True}
IN_BAND, PINS = {"number": 1}, {"number": 1, "out_of_band_presence": True}
SLOW_DRIVER = {"name": "slow", "delay_s": {"error_detected": 6.0}}


def host_with(kind, mode=Mode.PROTECT, *, dpc=True, slot=IN_BAND, driver=None, **options):
    driver = driver or {"name": "nvme" if kind is DRIVE else "vendor"}
    topology = port(1, dpc=dpc, slot=slot) + function(
        CARD, "endpoint", bars=[0x4000], driver=driver, serial="00-11-22-33-44-55-66-77", **kind
    )
    return start_host(Shape(topology, PORT, CARD), mode, **{"ignores_own_resets": False} | options)


def is_protected(host, slot=PORT):
    return not host.kernel.has_pciehp(Address.parse(slot))


def set_dpc(host, *, enabled):
    host.devices.modify_register(Address.parse(PORT), r.DPC_CONTROL, 3, int(enabled))


async def test_every_slot_has_exactly_one_row():
    assert {len(SLOT_CHOICE_TABLE.matching_rows(item)) for item in SLOT_CHOICE_TABLE.all_inputs()} == {1}


@pytest.mark.parametrize(
    ("kind", "options", "why"),
    [
        (DRIVE, {}, "it holds a drive"),
        (DRIVE, {"HOLDFAST_OVERRIDE": f"{PORT}=drive"}, ""),
        (NIC, {}, ""),
        (NIC, NEW_KERNEL, ""),
        (NIC, {"dpc": False}, ""),
        (NIC, {"dpc": False, **NEW_KERNEL}, "nothing can be gained"),
        (GPU, {"dpc": False, **NEW_KERNEL}, ""),
    ],
)
async def test_doctor_says_who_has_the_slot_and_raises_no_alarm(kind, options, why):
    async with host_with(kind, **options) as host:
        await asyncio.sleep(70)
        code, output = await host.run("doctor")
        assert (is_protected(host), code) == (not why, 0)
        assert f"port {PORT} ok {'stays with the kernel' if why else 'protected'}" in output
        assert why in output
        assert output.endswith("health ok healthy")


async def test_an_override_that_names_no_port_is_reported():
    async with host_with(DRIVE, HOLDFAST_OVERRIDE=f"{CARD}=drive,0000:77:00.0=ats") as host:
        _, output = await host.run("doctor")
        assert f"{CARD} is no port of this host; its port is {PORT}" in output
        assert "0000:77:00.0 is no port of this host" in output
        assert not is_protected(host)


@pytest.mark.parametrize(("override", "protected"), [("", {4}), (f"{PORT}=drive", {1, 3, 4}), ("all=drive", {1, 3, 4})])
async def test_an_override_applies_below_its_port(override, protected):
    slots = {1: PORT, 3: "0000:02:00.0", 4: "0000:02:01.0"}
    topology = (
        port(1, last=4, dpc=True, slot=IN_BAND)
        + function(CARD, "upstream_port", bus=[2, 4])
        + "".join(function(slots[n], "downstream_port", bus=[n, n], slot={"number": n}) for n in (3, 4))
        + card(3)
        + card(4, "ice", **NIC)
    )
    async with start_host(Shape(topology, PORT, CARD), Mode.PROTECT, HOLDFAST_OVERRIDE=override) as host:
        assert {number for number, slot in slots.items() if is_protected(host, slot)} == protected


# --- The gain of each row ---


async def contain(host):
    host.inject("dpc", PORT, reason="uncorrectable")


async def report_two_errors(host):
    """The second interrupt arrives during the bus reset for the first error."""
    host.inject("error", CARD, names=["MalfTLP"])
    while host.devices.is_link_active(Address.parse(PORT)):  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    await asyncio.sleep(0.001)
    host.inject("error", PORT, names=["RxErr"])


async def reset_as_a_driver(host):
    await host.devices.reset_secondary_bus(Address.parse(PORT))
    await restore_later(host)


async def toggle_link_as_mlx5(host):
    for value in (r.LinkControl.LINK_DISABLE, 0):
        host.devices.modify_register(Address.parse(PORT), r.LINK_CONTROL, r.LinkControl.LINK_DISABLE, value)
        await asyncio.sleep(0.5)
    await restore_later(host)


async def restore_later(host):
    await asyncio.sleep(2)
    if not (device := host.originals[Address.parse(CARD)]).removing:
        host.devices.restore_config_space(device.address)
        device.set_up()


@pytest.mark.parametrize(
    ("kind", "options", "event"),
    [
        pytest.param(DRIVE, {"protects_drives": True}, contain, id="C11 without pins, before 6.16"),
        pytest.param(
            DRIVE, {"protects_drives": True, "slot": PINS, "driver": SLOW_DRIVER, **NEW_KERNEL}, contain, id="C11"
        ),
        pytest.param(NIC, {"driver": SLOW_DRIVER, **NEW_KERNEL}, contain, id="C12"),
        pytest.param(NIC, {"dpc": False}, report_two_errors, id="C13"),
        pytest.param(GPU, {"dpc": False, **NEW_KERNEL}, reset_as_a_driver, id="C14"),
        pytest.param(
            NIC, {"dpc": False, "driver": {"name": "mlx5_core"}, **NEW_KERNEL}, toggle_link_as_mlx5, id="C14 mlx5"
        ),
    ],
)
async def test_a_protected_slot_keeps_a_card_that_linux_alone_removes(kind, options, event):
    removed = {}
    for mode in (Mode.GUARD, Mode.PROTECT):
        async with host_with(kind, mode, **options) as host:
            await event(host)
            await asyncio.sleep(20)
            removed[mode] = host.list_readded()
    assert removed == {Mode.GUARD: {CARD}, Mode.PROTECT: set()}


@pytest.mark.parametrize(("kind", "dpc", "event"), [(NIC, False, report_two_errors), (DRIVE, True, contain)])
async def test_a_new_kernel_keeps_the_card_of_a_slot_that_stays_with_pciehp(kind, dpc, event):
    async with host_with(kind, dpc=dpc, **NEW_KERNEL) as host:
        await event(host)
        await asyncio.sleep(20)
        assert (is_protected(host), host.list_readded()) == (False, set())
        assert "device kept" in (await host.run("history")).output


# --- A script that resets its card ---


@pytest.mark.parametrize("enables", [0x1008, 0x0020], ids=["events", "interrupt"])
@pytest.mark.parametrize(("kind", "options"), [(NIC, {}), (DRIVE, {}), (DRIVE, {"protects_drives": True})])
async def test_a_script_that_masks_only_the_events_keeps_its_card(kind, options, enables):
    async with host_with(kind, **options) as host:
        devices, at = host.devices, Address.parse(PORT)
        before = devices.read_register(at, r.SLOT_CONTROL)
        devices.modify_register(at, r.SLOT_CONTROL, enables, 0)
        await reset_as_a_driver(host)
        devices.write_register(at, r.SLOT_STATUS, 0x108)
        devices.modify_register(at, r.SLOT_CONTROL, enables, before & enables)
        await asyncio.sleep(10)
        assert not host.list_readded()
        host.inject("remove", PORT)
        await asyncio.sleep(2)
        assert host.list_readded() == {CARD}


async def test_a_port_that_ignores_the_link_enable_does_not_count_as_masked(monkeypatch):
    modify = takeovers.modify_op
    monkeypatch.setattr(
        takeovers, "modify_op", lambda *where, mask, value: modify(*where, mask=mask & 0xFFF, value=value & 0xFFF)
    )
    async with host_with(NIC, dpc=False) as host:
        host.inject("link_down", PORT, for_s=100)
        await asyncio.sleep(5)
        assert host.list_readded() == {CARD}


# --- A drive that is swapped during a containment ---


async def swap_during_containment(host):
    """Return for how long the old driver ran on the other drive before its removal began."""
    old = host.device(CARD)
    await contain(host)
    await asyncio.sleep(0.5)
    host.inject("swap", PORT, card={"0": {"serial": "00-11-22-33-44-55-66-78"}})
    samples = 0
    for _ in range(1500):
        await asyncio.sleep(0.01)
        samples += not (old.removing or old.is_stopped)
    return samples / 100


SWAPPED_DRIVE = {"name": "nvme", "delay_s": {"error_detected": 3.0, "slot_reset": 0.04}}


@pytest.mark.parametrize("kernel", [{}, NEW_KERNEL], ids=["6.1", "6.16"])
@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
async def test_by_default_a_swapped_drive_gets_no_write(mode, kernel):
    async with host_with(DRIVE, mode, driver=SWAPPED_DRIVE, **kernel) as host:
        assert await swap_during_containment(host) == 0


async def test_a_protected_drive_that_was_swapped_is_reported_as_replaced():
    async with host_with(DRIVE, driver=SWAPPED_DRIVE, protects_drives=True) as host:
        assert await swap_during_containment(host) > 0  # the risk that the override accepts
        _, history = await host.run("history")
        assert ("replaced" in history, "kept" in history) == (True, False), history


# --- A slot changes hands ---


async def test_a_slot_changes_hands_only_when_it_is_idle():
    async with host_with(NIC, driver={"name": "slow", "delay_s": {"error_detected": 45.0}}, **NEW_KERNEL) as host:

        async def tool():  # the hold has disabled DPC
            await asyncio.sleep(45)
            assert (await host.connect().topology()).control(Address.parse(PORT)).is_protected

        assert (await host.hold([CARD, "--drivers", "keep"], tool)).exit_code == 0
        await contain(host)
        await asyncio.sleep(1)
        set_dpc(host, enabled=False)
        await asyncio.sleep(40)
        assert (await host.connect().topology()).control(Address.parse(PORT)).is_protected
        await asyncio.sleep(15)
        assert not is_protected(host)
        set_dpc(host, enabled=True)
        await asyncio.sleep(35)
        assert (is_protected(host), host.list_readded()) == (True, set())


async def test_a_drive_that_follows_a_nic_is_recorded_at_once():
    async with host_with(NIC, slot={"number": 1, "power_controller": True}) as host:
        await host.run("power", "off", PORT, "--yes")
        host.inject("remove", PORT)
        await asyncio.sleep(5)
        host.inject("insert", PORT, card={"0": DRIVE})
        code, output = await host.run("power", "on", PORT)
        assert code == 0, output
        await asyncio.sleep(3)
        assert (await host.list_problems(), is_protected(host)) == ([], False)
        assert "device added" in (await host.run("history")).output


# --- What a slot that stays with pciehp keeps ---


@pytest.mark.parametrize("driver", ["vendor", "mlx5_core"])
async def test_a_card_without_error_handlers_gets_its_second_stage(driver):
    async with host_with(DRIVE, driver={"name": driver, "callbacks": False}, **NEW_KERNEL) as host:
        unbind = host.kernel.slots[Address.parse(PORT)].unbind
        drivers_at_unbind = []

        async def record_unbind():
            drivers_at_unbind.append(host.device(CARD).driver)
            await unbind()

        host.kernel.slots[Address.parse(PORT)].unbind = record_unbind
        await contain(host)
        await asyncio.sleep(20)
        assert "second-stage recovery" in (await host.run("history")).output
        assert drivers_at_unbind == [None if driver == "mlx5_core" else driver]  # that driver can reset its slot
        assert not is_protected(host)
        await host.assert_all_is_well()


@pytest.mark.parametrize("slot", [IN_BAND, {"number": 1, "power_controller": True}], ids=["plain", "powered"])
async def test_a_drive_is_replaced_as_the_manual_says(slot):
    async with host_with(DRIVE, slot=slot) as host:
        assert (await host.run("power", "off", PORT, "--dry-run")).exit_code == 0
        code, output = await host.run("power", "off", PORT, "--yes")
        assert (code, host.device(CARD)) == (0, None), output
        await asyncio.sleep(70)
        assert (host.device(CARD), await host.list_problems()) == (None, [])
        host.inject("remove", PORT)
        await asyncio.sleep(5)
        host.inject("insert", PORT)
        code, output = await host.run("power", "on", PORT)
        assert code == 0, output
        await host.assert_all_is_well()
        assert not (await host.connect().leases()).switched_off
        assert not is_protected(host)


async def test_a_slot_without_indicators_is_off_although_the_topology_still_has_its_card(monkeypatch):
    unlit = dict.fromkeys(r.Indicator, slots.PowerIndicator.NONE)  # every simulated slot has indicators
    monkeypatch.setattr(slots, "_POWER_INDICATOR_BY_FIELD_VALUE", unlit)
    async with host_with(DRIVE) as host:
        monkeypatch.setattr(KernelEventActor, "_refresh_topology", lambda _: asyncio.sleep(0))
        code, output = await host.run("power", "off", PORT, "--yes")
        assert (code, host.device(CARD)) == (0, None), output


async def test_a_drive_in_use_is_not_switched_off():
    async with host_with(DRIVE) as host:
        host.kernel.uses.append(Use(function=Address.parse(CARD), kind=UseKind.MOUNTED, name="/data"))
        assert (await host.run("power", "off", PORT, "--yes")).exit_code == 3
        assert not host.list_readded()
        assert (await host.run("power", "off", PORT, "--yes", "--override", "/data")).exit_code == 0
        assert (await host.run("power", "on", PORT)).exit_code == 0
        assert host.device(CARD).driver == "nvme"


@pytest.mark.parametrize("slot", [IN_BAND, PINS | {"power_controller": True}], ids=["plain", "powered"])
async def test_no_hold_switches_a_slot_on_that_is_off(slot):
    async with host_with(DRIVE, slot=slot) as host:
        await host.run("power", "off", PORT, "--yes")
        await asyncio.sleep(5)
        with pytest.raises(Failure, match="is off on request"):
            await host.hold([PORT, "--drivers", "keep"], lambda: asyncio.sleep(1))
        await asyncio.sleep(60)
        assert (host.device(CARD), await host.list_problems()) == (None, [])
        assert (await host.run("power", "on", PORT)).exit_code == 0
        await host.assert_all_is_well()


@pytest.mark.parametrize("slot", [IN_BAND, {"number": 1, "power_controller": True}], ids=["plain", "powered"])
async def test_power_on_brings_back_a_drive_that_was_removed_through_sysfs(slot):
    async with host_with(DRIVE, slot=slot) as host:
        await host.devices.remove_device(host.device(CARD), by_holdfast=True)
        await asyncio.sleep(5)
        assert (await host.run("power", "on", PORT)).exit_code == 0
        assert host.device(CARD).driver == "nvme"


async def test_new_firmware_of_a_drive_appears_in_the_history():
    async with host_with(DRIVE) as host:
        drive = host.find(CARD)
        drive.set_register(r.REVISION_AND_CLASS, drive.get_register(r.REVISION_AND_CLASS) + 1)
        await asyncio.sleep(125)
        assert "firmware" in (await host.run("history")).output
        assert not host.list_readded()
