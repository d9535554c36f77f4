"""The parts of a layout that the simulator lacks: the ROM, VF BARs, resizable BARs, and the kernel's own quirks."""

from types import SimpleNamespace

import pytest

from holdfast.services.fabric.hardware.interface import Resources
from holdfast.services.fabric.leases.resaving import _snapshot_after_unbind
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot
from holdfast.services.fabric.rules.layout import FIRST_VF_BAR, ROM, EnumeratedLayout, Impact, list_resizable_bars
from holdfast.shared.pcie import Capabilities, Function, Identity, Topology
from holdfast.shared.pcie import registers as r
from holdfast.shared.pcie.bars import Bar, decode_bars
from holdfast.shared.protocol.fabric import PendingCallbacks, SavedFunction, SavedRegister

from .fake_hardware import CARD

FUNCTION = Function(
    CARD, r.DeviceType.ENDPOINT, Identity(1, 2, 3, 4, 5), Capabilities(sriov=0x200, resizable_bar=0x300)
)
KIB = 1024


def list_saved(registers):
    return tuple(SavedRegister(FUNCTION.register_offset(row), row.width, value) for row, value in registers.items())


def make_layout(registers, ranges):
    values = list_saved(registers)
    saved = SavedFunction(address=CARD, identity=FUNCTION.identity, registers=values, fixed_fields=(("TotalVFs", 4),))
    return EnumeratedLayout(FUNCTION, saved, Resources(ranges))


@pytest.mark.parametrize(
    ("index", "known", "size", "registers", "impact"),
    [
        (ROM, 64 * KIB, 128 * KIB, {}, Impact.USABLE),
        (ROM, 0, 128 * KIB, {}, Impact.DOUBTFUL),  # or the kernel had no room for it
        (0, 0, 32, {r.BAR[0]: 0x1}, None),  # no I/O space
        (0, 0, 1 << 20, {r.BAR[0]: 0xC}, Impact.USABLE),  # the previous image did not fit
        (0, 0, 1 << 20, {r.BAR[0]: 0xC, r.COMMAND: 0x2}, None),  # it has worked without that BAR
        (0, 0, 1 << 20, {}, Impact.DOUBTFUL),
        (0, 4 * KIB, 256, {}, Impact.DOUBTFUL),  # quirk_extend_bar_to_page()
        (2, 1 << 34, 1 << 28, {r.RESIZABLE_BAR_CONTROL[0]: 0xE22}, None),
        (0, 1 << 20, 1 << 28, {r.RESIZABLE_BAR_CONTROL[0]: 0xE22}, Impact.STALE),
        (FIRST_VF_BAR, 64 * KIB, 16 * KIB, {}, None),
        (FIRST_VF_BAR, 256 * KIB, 16 * KIB, {r.SYSTEM_PAGE_SIZE: 0x10}, None),
        (FIRST_VF_BAR, 64 * KIB, 32 * KIB, {}, Impact.USABLE),
        (FIRST_VF_BAR, 64 * KIB, 8 * KIB, {r.SRIOV_CONTROL: 0x9}, Impact.STALE),
    ],
)
def test_impact_of_a_size(index, known, size, registers, impact):
    layout = make_layout(registers, {index: (0, known)})
    resizable = list_resizable_bars(FUNCTION, list_saved(registers))
    differences = layout.compare_sizes({index: Bar((1 << 64) - size)}, resizable)
    assert [item.impact for item in differences] == [impact] * (impact is not None)


def test_another_number_of_vfs_is_a_change():
    differences = make_layout({}, {}).compare_registers(FUNCTION, {"TotalVFs": 8}, {})
    assert [*differences] == [("TotalVFs from 4 to 8", Impact.USABLE)]


@pytest.mark.parametrize(("address", "is_stale"), [(0xEC00_0000, True), (0xEE80_0000, False), (0, False)])
def test_a_decoding_bar_that_has_dropped_address_bits_is_stale(address, is_stale):
    layout = make_layout({r.BAR[0]: 0xEE80_000C}, {0: (0xEE80_0000, 1 << 20)})
    assert any(layout.compare_addresses(decode_bars([address | 0xC, 0]))) is is_stale


def test_a_smaller_payload_size_is_stale():
    name = "Max_Payload_Size Supported"
    saved = SavedFunction(address=CARD, identity=FUNCTION.identity, fixed_fields=((name, 2),))
    layout = EnumeratedLayout(FUNCTION, saved, Resources({}))
    assert [item.impact for item in layout.compare_registers(FUNCTION, {name: 1}, {})] == [Impact.STALE]


def test_a_bar_that_is_no_longer_prefetchable_is_stale():
    layout = make_layout({r.BAR[0]: 0xEE80_000C}, {})
    assert [item.impact for item in layout.compare_registers(FUNCTION, {}, decode_bars([0x4, 0]))] == [Impact.STALE]


@pytest.mark.parametrize("offset", [0, 0x90_0000_0000, 0x5_4000_0000])
@pytest.mark.parametrize("moved_by", [0, 1 << 20])
def test_a_host_bridge_may_translate_addresses(offset, moved_by):
    start = 0x4010_0000 + offset
    registers = (SavedRegister(r.BAR[0].offset, 4, 0x4010_0000),)
    saved = SavedFunction(address=CARD, identity=FUNCTION.identity, registers=registers, bar_starts=((0, start),))
    layout = EnumeratedLayout(FUNCTION, saved, Resources({0: (start + moved_by, 1 << 20)}))
    has_grown = any(layout.compare_addresses(decode_bars([0x4000_0000])))
    assert (has_grown, any(layout.compare_assignments())) == (not moved_by, bool(moved_by))


def test_a_function_that_was_never_enabled_is_unchanged_if_its_unassigned_bar_is():
    registers = (SavedRegister(r.BAR[0].offset, 4, 0xC),)
    saved = SavedFunction(address=CARD, identity=FUNCTION.identity, registers=registers, unlisted_bar_sizes=((0, KIB),))
    layout = EnumeratedLayout(FUNCTION, saved, Resources({0: (0, 0)}))
    assert not any(layout.compare_sizes({0: Bar((1 << 64) - KIB)}, set()))


def test_virtual_functions_stay_disabled_after_the_unbind_of_a_card_that_was_reset():
    def save(command, sriov_control):
        rows = {r.COMMAND: command, r.SRIOV_CONTROL: sriov_control}
        return tuple(SavedRegister(FUNCTION.register_offset(row), row.width, value) for row, value in rows.items())

    state = SimpleNamespace(topology=Topology((FUNCTION,)), pending_callbacks=PendingCallbacks(unbind=(CARD,)))
    saved = SavedFunction(address=CARD, identity=FUNCTION.identity, registers=save(0x6, 0x9))
    resaved = _snapshot_after_unbind(state, saved, {CARD: FunctionSnapshot(FUNCTION, save(0, 0))})
    assert resaved.registers == save(0x6, 0x8)
