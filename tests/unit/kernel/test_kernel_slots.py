"""The state of a pciehp slot, derived from its registers.

The values are from native-6.1.log: add and remove by button.
"""

from holdfast.services.kernel.slots import SlotSnapshot, derive_slot_state, slot_change_events
from holdfast.shared.pcie import Address, Capabilities, Function, Identity, PortView
from holdfast.shared.pcie.registers import LINK_STATUS, SLOT_CONTROL, SLOT_STATUS, DeviceType, SlotCapabilities
from holdfast.shared.protocol.events import LinkUp, SlotChanged
from holdfast.shared.protocol.requests import SlotState

CAPABILITIES = SlotCapabilities(0x0012007B)
PORT = Function(
    Address.parse("00:09.0"),
    DeviceType.ROOT_PORT,
    Identity(vendor=0x1B36, device=0xC, class_code=0x060400, revision=0, subsystem=0),
    Capabilities(express=0x54),
    slot_capabilities=CAPABILITIES,
    slot_number=2,
    link_active_reporting=True,
)


def make_view(control: int, *, link: bool = True) -> PortView:
    return PortView(PORT, {SLOT_CONTROL: control, SLOT_STATUS: 0x40 if link else 0, LINK_STATUS: 0x2011 if link else 0})


def test_button_add_and_remove_pass_through_the_pciehp_states() -> None:
    observed, states = None, []
    for control, has_devices in (
        # from button press to indicator on
        (0x07F1, False), (0x06F1, False), (0x02F1, False), (0x02F1, True), (0x01F1, True),
        (0x02F1, True), (0x06F1, False), (0x07F1, False),
    ):  # fmt: skip
        observed = derive_slot_state(make_view(control), observed, has_devices=has_devices)
        states.append(observed.state)
    off, blinking_on, power_on = SlotState.OFF, SlotState.BLINKING_ON, SlotState.POWER_ON
    on, blinking_off, power_off = SlotState.ON, SlotState.BLINKING_OFF, SlotState.POWER_OFF
    assert states == [off, blinking_on, power_on, power_on, on, blinking_off, power_off, off]


def test_slot_changes_are_reported_with_the_kernels_message() -> None:
    before = SlotSnapshot(SlotState.OFF, link_up=False)
    now = derive_slot_state(make_view(0x01F1), before, has_devices=True)
    assert slot_change_events(make_view(0x01F1), before, now, "Slot(2): Link Up") == (
        LinkUp(why="Slot(2): Link Up"),
        SlotChanged(
            slot=2,
            before=SlotState.OFF,
            to=SlotState.ON,
            why="Slot(2): Link Up",
            on_request=False,
            link_down_logged=False,
        ),
    )
    assert slot_change_events(make_view(0x01F1), None, now, "found at start") == ()
    assert slot_change_events(make_view(0x01F1), now, now, "again") == ()
