"""Test the close of a slot that has kept pciehp, because the unbind of its card's driver is still awaited."""

import msgspec
import pytest

from holdfast.shared.pcie import registers as reg
from holdfast.shared.recovery._close import _enable_slots_with_pciehp
from tests.effect_runner import run_logic
from tests.unit.fabric.fake_hardware import CARD, DOWN, ENABLES, SLOT_CONTROL

from .scripted_hardware import ScriptedHardware

INTERRUPT = int(reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE)


@pytest.mark.parametrize(
    ("before", "after"), [(0, ENABLES | INTERRUPT), (ENABLES, ENABLES)], ids=["after a reset", "polled by pciehp"]
)
def test_only_lost_enables_are_set(before, after):
    hardware = ScriptedHardware()
    hardware.set(DOWN, SLOT_CONTROL, before)
    lease = msgspec.structs.replace(hardware.lease(), awaited_unbinds=(CARD,))

    run_logic(_enable_slots_with_pciehp(lease, hardware.topology, stale=()), hardware.handle_effect)

    assert hardware.get(DOWN, SLOT_CONTROL) == after
