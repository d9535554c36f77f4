"""The kernel logs a successful recovery or reset even if nvme then gives up its controller."""

import asyncio

import pytest

from holdfast.shared.protocol.events import EventType

from .rig import CARD, CONTAINED, RECOVERED

pytestmark = pytest.mark.virtual_time


def set_controller(rig, state):
    (rig.sysfs_dir(CARD) / "nvme/nvme0").mkdir(parents=True, exist_ok=True)
    (rig.sysfs_dir(CARD) / "nvme/nvme0/state").write_text(f"{state}\n")


@pytest.mark.parametrize(("last_state", "verdict"), [("live", "kept"), ("dead", "failed"), (None, "failed")])
async def test_p10_recovery_ends_as_the_controller_does(rig, last_state, verdict):
    set_controller(rig, "resetting")
    rig.log(CONTAINED)
    await asyncio.sleep(0.5)
    rig.log(RECOVERED)
    await asyncio.sleep(2)
    if last_state is None:
        rig.unbind()
    else:
        set_controller(rig, last_state)
    await asyncio.sleep(2)
    (closed,) = rig.events_of(EventType.RECOVERY_CLOSED)
    assert closed.data["verdicts"] == {str(CARD): verdict}
