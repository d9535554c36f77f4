"""Earlier releases recorded a switched-off slot in the registry. That record is migrated to the fabric."""

import msgspec
import pytest

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.records import Device
from holdfast.shared.protocol.requests import ChannelState, DriverStep, SlotState
from holdfast.shared.runtime.bus import NoReply
from holdfast.shared.runtime.ports import WakeReason
from tests.unit.hotplug.hotplug_bench import CARD, CARD_IDENTITY, COMMAND_ENABLED, ENDPOINT, PORT, ROOT, SlotLab
from tests.unit.hotplug.slot_setups import POWER, restart_hotplug, set_slot_features

pytestmark = pytest.mark.virtual_time

SECOND = Address.parse("0000:01:00.1")  # another function of the card
LEGACY_RECORD = Device(
    function=CARD,
    port=PORT,
    identity=CARD_IDENTITY,
    generation=1,
    present=False,
    channel=ChannelState.PERM_FAILURE,
    switched_off=True,
)


def store_records(lab: SlotLab, *records: Device) -> None:
    lab.bus.records |= {subjects.device_key("lab", record.function): record for record in records}


async def test_slot_switched_off_by_old_release_stays_off_after_reboot(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_slot_features(monkeypatch, lab, slot_capabilities=POWER)
    lab.bench.insert(command=COMMAND_ENABLED)
    lab.set_topology(Topology((msgspec.structs.replace(ROOT, slot_capabilities=POWER), ENDPOINT)))
    store_records(lab, LEGACY_RECORD)
    await restart_hotplug(lab)
    await lab.reconcile(WakeReason.START)
    assert lab.bench.switched_off
    assert lab.state() is SlotState.OFF
    assert lab.device() == msgspec.structs.replace(LEGACY_RECORD, switched_off=False, is_dismissed=True)
    assert DriverStep.BIND not in {call.step for call in lab.bus.calls}


async def test_p2_interrupted_migration_is_repeated(lab: SlotLab, monkeypatch: pytest.MonkeyPatch) -> None:
    store_records(lab, LEGACY_RECORD)
    await restart_hotplug(lab)

    async def die(*_: object) -> int:
        assert lab.bench.switched_off, "the fabric must know it before it is forgotten here"
        raise NoReply("the bus has gone")

    with monkeypatch.context() as patched:
        patched.setattr(lab.context, "put_if_owner", die)
        with pytest.raises(NoReply):
            await lab.reconcile(WakeReason.START)
    assert lab.device().switched_off
    await restart_hotplug(lab)
    await lab.reconcile(WakeReason.START)
    assert lab.bench.switched_off
    assert not lab.device().switched_off


async def test_stale_legacy_record_does_not_switch_off_an_occupied_slot(
    lab: SlotLab,
) -> None:
    await lab.start_with_card()
    store_records(lab, msgspec.structs.replace(LEGACY_RECORD, function=SECOND))
    await restart_hotplug(lab)
    await lab.reconcile(WakeReason.START)
    assert lab.state() is SlotState.ON
    assert not lab.bench.switched_off
    assert not any(device.switched_off for device in lab.host.registry.records.values())


async def test_p5_migration_waits_for_a_recovery(lab: SlotLab) -> None:
    store_records(lab, LEGACY_RECORD)
    await restart_hotplug(lab)
    lab.bench.start_recovery("r1")
    await lab.reconcile(WakeReason.START)
    assert not lab.bench.switched_off
    lab.bench.end_recovery()
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.bench.switched_off
