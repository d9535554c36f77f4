"""Which GPUs may be linked, and which functions may be on one card."""

import pytest

from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.peers import find_other_half, find_peer_link, may_be_one_card

COMPUTE, VGA, NIC, DRIVE = 0x030200, 0x030000, 0x020000, 0x010802


def make_card(bus, identity):
    address, port = Address(0, bus, 0, 0), Address(0, 0, bus, 0)
    return Function(address, reg.DeviceType.ENDPOINT, identity, Capabilities(), parent=port)


@pytest.mark.parametrize(
    ("own", "other", "class_code", "is_linked"),
    [
        pytest.param(0x1DB7, 0x1DB7, COMPUTE, True, id="V100 DGXS"),
        pytest.param(0x2342, 0x2342, COMPUTE, True, id="GH200"),
        pytest.param(0x297E, 0x297E, COMPUTE, True, id="a new board with a known chip"),
        pytest.param(0x3581, 0x3581, COMPUTE, True, id="a new chip"),
        pytest.param(0x20B0, 0x20B2, COMPUTE, True, id="A100 with 40 and 80 GB"),
        pytest.param(0x1E04, 0x1E07, VGA, True, id="two revisions of RTX 2080 Ti"),
        pytest.param(0x3581, 0x3581, VGA, False, id="a new chip with an output"),
        pytest.param(0x20B5, 0x2331, COMPUTE, False, id="A100 and H100"),
        pytest.param(0x1DB4, 0x1DB4, COMPUTE, False, id="V100 for PCIe"),
        pytest.param(0x2235, 0x2236, COMPUTE, False, id="A40 and A10"),
        pytest.param(0x2BB5, 0x2BB5, COMPUTE, False, id="RTX PRO 6000"),
    ],
)
def test_nvlink_is_inferred_from_the_chip(own, other, class_code, is_linked):
    gpu, twin = (Identity(0x10DE, device, class_code, 0, 0) for device in (own, other))
    assert (find_peer_link(gpu, [make_card(2, twin)]) is not None) == is_linked


@pytest.mark.parametrize(
    ("vendor", "class_code", "slots", "is_one_card"),
    [
        pytest.param(0x14E4, NIC, (1, 2), False, id="NICs in two slots"),
        pytest.param(0x144D, DRIVE, (1, 2), False, id="drives in two bays"),
        pytest.param(0x144D, DRIVE, (1, 1), True, id="a bay with two ports"),
        pytest.param(0x14E4, NIC, (1, 0), True, id="a second link without a slot"),
        pytest.param(0x15B3, NIC, (1, 2), True, id="Socket Direct"),
        pytest.param(0x1E52, 0x120000, (1, 2), True, id="an accelerator"),
    ],
)
def test_two_cards_with_one_serial_number_are_one_only_with_further_evidence(vendor, class_code, slots, is_one_card):
    cards = [make_card(bus, Identity(vendor, 1, class_code, 0, 0, serial=0x1234)) for bus in (1, 2)]
    bridge = Identity(0x8086, 1, 0x060400, 0, 0)
    ports = [
        Function(card.parent, reg.DeviceType.ROOT_PORT, bridge, Capabilities(), slot_number=number)
        for card, number in zip(cards, slots, strict=True)
    ]
    half = find_other_half(cards[0].identity, cards[1:])
    assert may_be_one_card(cards[0], half, Topology((*ports, *cards))) == is_one_card
