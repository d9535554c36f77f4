"""An attention button press around a lease applies to the card that was present, and is not lost (P4)."""

from pathlib import Path

import pytest

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.fabric import Close, Mode, Open, Opened, Priority
from holdfast.shared.protocol.requests import Injection

from .fabric_requests import acquire_lease, refusal_reason
from .fake_hardware import DOWN, OTHER, ROOT, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("pulled", [False, True])
async def test_p4_press_during_lease_is_reported_only_if_card_remains(tmp_path: Path, *, pulled: bool) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = await acquire_lease(rig, OTHER)
    pressed = reg.SlotStatus.ATTENTION_BUTTON_PRESSED
    hardware.set_bits(OTHER, reg.SLOT_STATUS, pressed)
    if pulled:
        hardware.inject(Injection.REMOVE, OTHER)
    await rig.send(Close(token=lease.token))
    (unmasked,) = rig.events("lease.unmasked")
    assert bool(unmasked.data["latched"] & pressed) is not pulled
    assert ("the attention button was pressed" in unmasked.data["because"]) is not pulled


async def test_p4_pending_button_press_delays_a_hold(tmp_path: Path) -> None:
    hardware = KernelHost()
    hardware.set_power_indicator(DOWN, reg.Indicator.BLINK)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    request = Open(id="hold", port=ROOT, priority=Priority.HOLD, cause="hold", holder="me")

    assert refusal_reason(await rig.send(request)) is Reason.LEASE_CONFLICT
    assert DOWN in hardware.slots_with_pciehp()

    hardware.set_power_indicator(DOWN, reg.Indicator.ON)
    assert isinstance(await rig.send(request), Opened)


async def test_p4_press_while_lease_opens_is_not_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    sync = rig.ledger.sync

    def press() -> None:
        sync()
        hardware.set_power_indicator(ROOT, reg.Indicator.BLINK)

    monkeypatch.setattr(rig.ledger, "sync", press)
    request = Open(id="hold", port=ROOT, priority=Priority.HOLD, cause="hold", holder="me")

    assert refusal_reason(await rig.send(request)) is Reason.LEASE_CONFLICT
    assert ROOT in hardware.slots_with_pciehp()


async def test_p4_port_is_taken_only_after_its_button_press_is_handled(tmp_path: Path) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,))
    hardware.set_power_indicator(DOWN, reg.Indicator.BLINK)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    assert hardware.slots_with_pciehp() == {DOWN, OTHER}

    hardware.set_power_indicator(DOWN, reg.Indicator.ON)
    await rig.fabric.port_owner.reconcile_locked()
    assert hardware.slots_with_pciehp() == {OTHER}
