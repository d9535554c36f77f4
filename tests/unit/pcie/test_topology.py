"""The topology: the port that a lease is taken on, its subtree, and which functions form one device."""

import msgspec
import pytest

from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology, is_same_device
from holdfast.shared.pcie import registers as r

A = Address.parse
KINDS = r.DeviceType
ROOT, BRIDGE, PCI_0, PCI_1 = A("00:01.0"), A("01:00.0"), A("02:00.0"), A("02:03.0")
UPPER, UPSTREAM, DOWNSTREAM, CARD = A("00:02.0"), A("03:00.0"), A("04:00.0"), A("05:00.0")
INTEGRATED, COLLECTOR = A("00:0c.0"), A("00:0b.0")
SECOND, UNASSOCIATED = A("00:0c.1"), A("00:0d.0")  # on the same device; without an event collector


def function(address: Address, kind: KINDS, parent: Address | None = None, **caps: int) -> Function:
    return Function(
        address=address,
        kind=kind,
        identity=Identity(vendor=1, device=2, class_code=3, revision=4, subsystem=5),
        capabilities=Capabilities(**caps),
        parent=parent,
    )


TREE = Topology(
    (
        function(ROOT, KINDS.ROOT_PORT),
        function(UPPER, KINDS.ROOT_PORT),
        function(COLLECTOR, KINDS.ROOT_COMPLEX_EVENT_COLLECTOR),
        function(INTEGRATED, KINDS.ROOT_COMPLEX_ENDPOINT),
        function(BRIDGE, KINDS.PCIE_TO_PCI_BRIDGE, ROOT),
        function(PCI_0, KINDS.LEGACY_ENDPOINT, BRIDGE),
        function(PCI_1, KINDS.LEGACY_ENDPOINT, BRIDGE),
        function(UPSTREAM, KINDS.UPSTREAM_PORT, UPPER),
        function(DOWNSTREAM, KINDS.DOWNSTREAM_PORT, UPSTREAM),
        function(CARD, KINDS.ENDPOINT, DOWNSTREAM),
    )
)


@pytest.mark.parametrize(
    ("asked", "port"),
    [
        (ROOT, ROOT),
        (BRIDGE, ROOT),
        (PCI_0, BRIDGE),
        (PCI_1, BRIDGE),
        (UPSTREAM, UPPER),
        (DOWNSTREAM, DOWNSTREAM),
        (CARD, DOWNSTREAM),
        (INTEGRATED, None),
        (COLLECTOR, None),
        (A("0f:00.0"), None),
    ],
    ids=str,
)
def test_lease_port_of_each_kind_of_function(asked: Address, port: Address | None) -> None:
    """docs/design/leases.md#subtrees."""
    result = TREE.lease_port(asked)
    assert (None if result is None else result.address) == port


@pytest.mark.parametrize(
    ("sender", "receiver"),
    [
        (ROOT, ROOT),
        (PCI_1, ROOT),
        (CARD, UPPER),
        (COLLECTOR, COLLECTOR),
        (INTEGRATED, COLLECTOR),
        (SECOND, COLLECTOR),
        (UNASSOCIATED, None),
        (A("0f:00.0"), None),
    ],
    ids=str,
)
def test_error_message_receiver_is_the_root_port_or_collector(sender: Address, receiver: Address | None) -> None:
    collector = msgspec.structs.replace(TREE.get(COLLECTOR), associated_endpoints=(INTEGRATED,))
    integrated = (function(address, KINDS.ROOT_COMPLEX_ENDPOINT) for address in (SECOND, UNASSOCIATED))
    tree = Topology((*(node for node in TREE if node.address != COLLECTOR), collector, *integrated))
    result = tree.error_receiver(sender)
    assert (None if result is None else result.address) == receiver


def test_port_above_a_conventional_device_is_the_express_port() -> None:
    port = TREE.port_above(PCI_0)
    assert port is not None
    assert port.address == ROOT


def test_lease_on_a_conventional_bridge_covers_its_bus_and_no_slot() -> None:
    assert [node.address for node in TREE.subtree(BRIDGE)] == [BRIDGE, PCI_0, PCI_1]
    assert TREE.hotplug_slots(BRIDGE) == ()


def virtual(address: str, physical: Function) -> Function:
    vf = function(A(address), KINDS.ENDPOINT, physical.parent)
    return msgspec.structs.replace(vf, physical_function=physical.address)


PLAIN = function(CARD, KINDS.ENDPOINT, DOWNSTREAM)
SIBLING = function(A("05:00.1"), KINDS.ENDPOINT, DOWNSTREAM)
ARI = function(CARD, KINDS.ENDPOINT, DOWNSTREAM, ari=0x150)
ARI_8 = function(A("05:01.0"), KINDS.ENDPOINT, DOWNSTREAM, ari=0x150)
PHYSICAL = function(CARD, KINDS.ENDPOINT, DOWNSTREAM, sriov=0x160)
INTEGRATED_PHYSICAL = function(INTEGRATED, KINDS.ROOT_COMPLEX_ENDPOINT, sriov=0x160)


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        pytest.param(PLAIN, SIBLING, True, id="functions-of-one-number"),
        pytest.param(TREE.get(PCI_0), TREE.get(PCI_1), False, id="two-on-a-conventional-bus"),
        pytest.param(ARI, ARI_8, True, id="ari"),
        pytest.param(PHYSICAL, virtual("05:02.0", PHYSICAL), True, id="virtual"),
        pytest.param(virtual("05:01.7", PHYSICAL), virtual("06:02.0", PHYSICAL), True, id="virtual-on-a-further-bus"),
        pytest.param(ARI, TREE.get(DOWNSTREAM), False, id="the-port-above"),
        pytest.param(INTEGRATED_PHYSICAL, TREE.get(COLLECTOR), False, id="on-a-root-bus"),
        pytest.param(INTEGRATED_PHYSICAL, virtual("00:0d.1", INTEGRATED_PHYSICAL), True, id="virtual-on-a-root-bus"),
        pytest.param(
            virtual("00:0d.1", INTEGRATED_PHYSICAL), virtual("00:0e.1", INTEGRATED_PHYSICAL), True, id="its-siblings"
        ),
        pytest.param(virtual("00:0d.1", INTEGRATED_PHYSICAL), TREE.get(ROOT), False, id="and-no-stranger"),
    ],
)
def test_same_device(one: Function, other: Function, same: bool) -> None:
    assert is_same_device(one, other) is same
    assert is_same_device(other, one) is same


def test_p9_presence_register_cannot_be_mistaken_for_all_ones_or_rrs() -> None:
    """The lower half of Class Code and Revision ID of a revision 1 network card would read as RRS."""
    assert PHYSICAL.probe_register is r.VENDOR_ID
    presence = virtual("05:02.0", PHYSICAL).probe_register
    assert presence is r.COMMAND
