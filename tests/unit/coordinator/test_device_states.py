"""The verdict of an operation follows the kernel's state of the device, not only the votes of its driver (P10)."""

from itertools import chain, repeat

import msgspec
import pytest

from holdfast.shared.protocol import Reason, make_refusal
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import Cause, DeviceReport, ResetMethod
from holdfast.shared.runtime import NoResponders
from tests.unit.fabric.fake_hardware import CARD, NESTED, ROOT

from .host_bench import HostBench, hold_session, real_host_bench, reset_session, take_over_and_finish

pytestmark = pytest.mark.virtual_time
LIVE = DeviceReport(condition="working", driver="nvme")
DEAD = DeviceReport(condition="gave_up", why="its driver has given up (nvme0 is dead)", driver="nvme")
STARTING = DeviceReport(condition="starting", why="nvme0 is resetting", driver="nvme")
UNBOUND = DeviceReport(condition="no_driver", why="no driver is bound")


def script_card(rig, *replies):
    """Have CARD give these replies, and then repeat the last. An exception is raised."""
    remaining = chain(replies, repeat(replies[-1]))

    def read_device(request):
        reply = next(remaining) if request.device == CARD else LIVE
        if isinstance(reply, Exception):
            raise reply
        return reply

    rig.read_device = read_device


async def run_to_end(rig, session):
    rig.sessions.start_session_task(session)
    await rig.wait_for_sessions()
    return rig.records[-1].verdicts


def real_hold_bench():
    rig = HostBench(cause=Cause.HOLD)
    rig.sessions.topology = rig.bench.topology = msgspec.structs.replace(rig.bench.topology, owned_ports=())
    return rig


@pytest.mark.parametrize(
    ("replies", "verdict"),
    [
        pytest.param([DEAD], "failed", id="dead"),
        pytest.param([STARTING, STARTING, LIVE], "kept", id="starts late"),
        pytest.param([STARTING, UNBOUND], "failed", id="unbinds itself"),
        pytest.param([STARTING], "failed", id="never starts"),
        pytest.param([NoResponders("restarting"), DEAD], "failed", id="service restarts"),
        pytest.param([STARTING, *[NoResponders("restarting")] * 40, DEAD], "failed", id="service restarts in the wait"),
    ],
)
@pytest.mark.parametrize("method", [ResetMethod.KERNEL, ResetMethod.BUS])
async def test_reset_ends_as_the_device_does(replies, verdict, method):
    rig = real_host_bench()
    before_reset = [LIVE] if method is ResetMethod.KERNEL else []
    script_card(rig, *before_reset, *replies)
    verdicts = await run_to_end(rig, reset_session(rig, method=method))
    assert (verdicts[str(CARD)], verdicts[str(NESTED)]) == (verdict, "kept")


@pytest.mark.parametrize(
    "reply", [make_refusal(Reason.MALFORMED, "an earlier release"), NoResponders("down"), DeviceReport(condition="new")]
)
async def test_unknown_state_is_published_and_is_no_success_unless_the_fabric_reads_it(reply):
    rig = real_host_bench()
    script_card(rig, reply)
    assert (await run_to_end(rig, reset_session(rig)))[str(CARD)] == "failed"
    assert any(f"not known whether {CARD} works" in item.get("why", "") for item in rig.events_of("recovery.progress"))


async def test_recovery_fails_a_dead_device_with_the_reason_even_after_a_crash():
    rig = HostBench()
    rig.bench.trigger_dpc(ROOT)
    script_card(rig, DEAD)
    rig.stop_before = Step.CLOSE
    await rig.session().run()
    rig.stop_before = ""
    await take_over_and_finish(rig)
    (closed,) = rig.events_of("recovery.closed")
    assert (closed["verdicts"][str(CARD)], closed["why"]) == ("failed", f"{CARD} does not work: {DEAD.why}")


@pytest.mark.parametrize(("driver", "verdict"), [("nvme", "failed"), ("xdma", "kept"), (None, "kept")])
async def test_hold_fails_if_nvme_unbinds_itself_but_not_if_the_tool_unloads_a_driver(driver, verdict):
    rig = real_hold_bench()
    script_card(rig, DeviceReport(condition="working", driver=driver), UNBOUND)
    session = hold_session(rig)
    session.release()
    assert (await run_to_end(rig, session))[str(CARD)] == verdict
