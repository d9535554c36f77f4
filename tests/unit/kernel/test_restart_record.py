"""The kernel service records when it has started a driver again, so that `check` agrees with `status`."""

import asyncio

import pytest

from holdfast.services.console.check import bindings, state_files
from holdfast.services.kernel.drivers import SysfsDriverBinder
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.requests import DriverCall, DriverReply, DriverResult, DriverStep, Vote
from tests.simulated import simulated
from tests.unit.kernel.rig import CARD, recover

pytestmark = simulated()


@pytest.mark.parametrize(
    ("step", "vote", "rebinds", "has_started"),
    [
        (DriverStep.RESET, Vote.RECOVERED, False, True),
        (DriverStep.RESET, Vote.UNBOUND, True, True),
        (DriverStep.RESET_DONE, Vote.NONE, True, True),
        (DriverStep.RESET_DONE, Vote.NONE, False, False),
        (DriverStep.RESET, Vote.DISCONNECT, False, False),
    ],
)
async def test_check_reads_a_restart_exactly_if_status_clears_the_failure(
    rig, monkeypatch, step, vote, rebinds, has_started
):
    async def handle_call(*_):
        rig.log("the last words of the old driver", function=CARD)
        logged_at.append(rig.messages.clock())
        if rebinds:
            rig.bind()
        await asyncio.sleep(0.5)
        return DriverResult(vote=vote, driver="nvme")

    logged_at = []
    monkeypatch.setattr(SysfsDriverBinder, "handle_call", handle_call)
    monkeypatch.setattr(state_files, "BOOT_ID_FILE", rig.root / "proc/sys/kernel/random/boot_id")
    monkeypatch.setenv("HOLDFAST_RUN_DIR", str(rig.settings.run_dir))
    await recover(rig)

    await rig.bus.request(
        subjects.driver("lab", CARD), DriverCall(function=CARD, step=step), DriverReply, timeout_s=5.0
    )

    assert (await rig.read_drivers()).failed == (() if has_started else (CARD,))
    assert bindings.read_service_marks("restarted") == (
        {CARD: pytest.approx(logged_at[0], abs=1e-5)} if has_started else {}
    )
