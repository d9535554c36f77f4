"""An exception anywhere in a simulation run fails that run, and the report says which violations are harm."""

import asyncio
import contextlib
import json

import pytest

from holdfast.services.console.app import app
from holdfast.services.console.error_handling import run_with_error_handling
from holdfast.services.coordinator.sessions.session import LeaseSession
from holdfast.services.laboratory.simulation.generator import kernel_run, simulation_run
from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.simulation_run import SimulationRun
from holdfast.services.laboratory.simulation.simulate import SimulationCrashError, run_in_virtual_time
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import cancel_and_wait, start_tracked_task
from tests.simulated import ExactLoop
from tests.simulation.healthy.life import generate_plain_life
from tests.simulation.healthy.run import live
from tests.simulation.sweep.cases import make_undisturbed_plan

DELAY = Violation(Harm.NONE, "P8: a delay")
LOSS = Violation(Harm.LOST_CARD, "P3: a loss")


def crash():
    raise KeyError("planted")


async def crash_later():
    await asyncio.sleep(1)
    crash()


async def in_a_timer(loop):
    loop.call_later(1, crash)


async def in_a_task_that_is_kept(loop):
    return loop.create_task(crash_later())


async def in_a_task_that_is_supervised(_):
    start_tracked_task(tasks := set(), crash_later())
    return tasks


async def in_a_task_that_is_cancelled_afterwards(loop):
    task = loop.create_task(crash_later())
    await asyncio.sleep(2)
    await cancel_and_wait(task)


async def in_a_future(loop):
    (future := loop.create_future()).set_exception(KeyError("planted"))
    return future


async def in_a_process_that_is_killed_afterwards(loop):
    node = loop.create_node("service")
    task = loop.create_task(crash_later(), context=loop.context_for(node))
    await asyncio.sleep(2)
    loop.kill_node(node)
    return task


async def in_a_process_whose_creator_was_killed(loop):
    creator, context = loop.create_node("creator"), loop.context_for(loop.create_node("service"))
    task = loop.context_for(creator).run(loop.create_task, crash_later(), context=context)
    loop.kill_node(creator)
    return task


async def before_a_deadlock(loop):
    loop.call_later(1, crash)
    await asyncio.Event().wait()


async def before_the_shutdown(loop):
    task = loop.create_task(crash_later())
    await asyncio.sleep(2)
    loop.begin_shutdown()
    return task


@pytest.mark.parametrize(
    "plant",
    [
        in_a_timer,
        in_a_task_that_is_kept,
        in_a_task_that_is_supervised,
        in_a_task_that_is_cancelled_afterwards,
        in_a_future,
        in_a_process_that_is_killed_afterwards,
        in_a_process_whose_creator_was_killed,
        before_a_deadlock,
        before_the_shutdown,
    ],
)
@pytest.mark.smoke
def test_an_exception_fails_the_run(plant):
    async def work(loop):
        kept = await plant(loop)
        await asyncio.sleep(5)
        return kept

    with pytest.raises(SimulationCrashError, match="planted"):
        run_in_virtual_time(work)


@pytest.mark.smoke
def test_an_exception_that_is_handled_late_is_no_crash():
    async def work(loop):
        task = loop.create_task(crash_later())
        await asyncio.sleep(5)
        with contextlib.suppress(KeyError):
            await task
        return "finished"

    assert run_in_virtual_time(work) == "finished"


@pytest.mark.parametrize("paused_s", [0, 3])
@pytest.mark.smoke
def test_an_exception_is_no_crash_if_its_process_is_stopped_just_before_it_would_handle_it(paused_s):
    async def serve(loop, node):
        task = loop.create_task(crash_later())
        await asyncio.wait([task])
        (loop.pause_node if paused_s else loop.kill_node)(node)
        await asyncio.sleep(0)
        await task

    async def work(loop):
        node = loop.create_node("service")
        service = loop.create_task(serve(loop, node), context=loop.context_for(node))
        await asyncio.sleep(2 + paused_s)
        loop.kill_node(node)
        return service.done()

    assert run_in_virtual_time(work) is False


@pytest.mark.smoke
def test_an_exception_fails_a_test_in_virtual_time():
    loop = ExactLoop()
    loop.call_later(1, crash)
    loop.run_until_complete(asyncio.sleep(2))
    with pytest.raises(AssertionError, match="planted"):
        loop.close()


@pytest.fixture
def crashing_timer(monkeypatch):
    """Each operation of the coordinator starts a timer whose callback raises an exception."""
    run = LeaseSession.run

    async def run_with_timer(self, *arguments):
        asyncio.get_running_loop().call_later(0.01, crash)
        return await run(self, *arguments)

    monkeypatch.setattr(LeaseSession, "run", run_with_timer)


def explore(capsys, *arguments):
    with pytest.raises(SystemExit) as ended:
        run_with_error_handling(lambda: app(args=["explore", *map(str, arguments)], prog_name="holdfast"))
    return ended.value.code, capsys.readouterr().out


@pytest.mark.usefixtures("crashing_timer")
@pytest.mark.system
def test_explore_fails_for_an_exception_in_a_timer_and_so_does_the_saved_run(capsys, tmp_path):
    code, output = explore(capsys, "--seeds", 1, "--jobs", 1, "--no-faults", "--keep", tmp_path, "--json")
    summary = json.loads(output)
    assert (code, summary["harm"]) == (ExitCode.FAILED, {"0": ["unknown"]})
    assert summary["failures"]["0"][0].startswith("crash: KeyError('planted') in coordinator\nTraceback")

    code, output = explore(capsys, tmp_path / "seed-0.json")
    assert (code, "[harm: unknown] crash: KeyError('planted')" in output) == (ExitCode.FAILED, True)


@pytest.mark.system
def test_an_exception_in_a_timer_fails_the_life_of_a_healthy_host(monkeypatch):
    monkeypatch.setattr(SimulationRun, "_end_all_faults", lambda run: in_a_timer(run.loop))
    assert "planted" in live(generate_plain_life(0))[0].text


@pytest.mark.system
def test_harm_comes_before_other_violations(monkeypatch):
    monkeypatch.setattr(SimulationRun, "_check_safety", lambda *_: [DELAY, LOSS])
    assert run_plan(make_undisturbed_plan(Mode.OWN, "dpc")).violations == (LOSS, DELAY)


@pytest.mark.parametrize(
    ("mode", "module", "check"),
    [(Mode.OWN, simulation_run, "list_pending_work"), (Mode.GUARD, kernel_run, "list_open_work")],
    ids=["own", "guard"],
)
@pytest.mark.system
def test_a_host_that_does_not_settle_for_a_harmless_reason_is_still_checked(monkeypatch, mode, module, check):
    async def leave_work_pending(_):
        monkeypatch.setattr(module, check, lambda *_: [DELAY])

    async def find_loss(*_):
        return [LOSS]

    monkeypatch.setattr(SimulationRun, "_end_all_faults", leave_work_pending)
    monkeypatch.setattr(SimulationRun, "_check_health", find_loss)
    violations = run_plan(make_undisturbed_plan(mode, "dpc")).violations
    assert [violation.harm for violation in violations] == [Harm.LOST_CARD, Harm.NONE]
