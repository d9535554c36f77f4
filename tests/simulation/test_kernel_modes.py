"""Modes guard and protect keep their guarantees on the simulated kernel, and the checkers detect when they do not."""

import asyncio
import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from holdfast.services.fabric.hardware.interface import WatchdogStatus
from holdfast.services.fabric.leases import procedures
from holdfast.services.fabric.linux.protect.watch import SlotWatch
from holdfast.services.fabric.protection import SlotProtection
from holdfast.services.fabric.rescan_retries import RescanRetries
from holdfast.services.fabric.takeovers import SlotTakeovers
from holdfast.services.kernel.leases import KernelActivityLeases
from holdfast.services.laboratory.simulation.generator import plan as plan_types
from holdfast.services.laboratory.simulation.generator.campaign import run_seeds
from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.plan import (
    SimulationPlan,
    decode_plan,
    encode_plan,
    generate_plan,
)
from holdfast.services.laboratory.simulation.invariants.history import find_reset_writes
from holdfast.services.laboratory.simulation.kernel.hand_over import HandOverModel
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.shared.handover import progress
from holdfast.shared.handover.history import CardHistory
from holdfast.shared.handover.judge import CardJudge
from holdfast.shared.handover.plan import HandOverStep
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol import Reason, make_refusal
from holdfast.shared.protocol.fabric import KernelActivity, Mode
from holdfast.shared.protocol.requests import HoldDriverPolicy, Inject, Injection
from holdfast.shared.runtime import NoReply
from holdfast.shared.runtime.ports import DeviceRegistry, FabricClient, RefusedError

PORT: Final = Address.parse("0000:00:01.0")
CONTAIN: Final = plan_types.HardwareInjection(
    at=0.0, inject=Inject(what=Injection.DPC, target=PORT, reason="uncorrectable")
)
PULL: Final = plan_types.HardwareInjection(at=1.0, inject=Inject(what=Injection.REMOVE, target=PORT))
SWAP: Final = plan_types.HardwareInjection(
    at=1.0, inject=Inject(what=Injection.SWAP, target=PORT, card={"0": {"serial": 2}})
)
BATCH: Final = 12
REPEAT_AFTER_S: Final = 20.0  # the next card is protected by then


def one_slot(
    *actions: plan_types.PlannedAction, firmware_first: bool = False, driver_delay_s: float = 10.0
) -> SimulationPlan:
    """Return a plan for one slot with presence pins, and a card whose driver is slow in each callback."""
    slot = {"number": 1, "out_of_band_presence": True}
    port = {"address": str(PORT), "kind": "root_port", "bus": [1, 1], "dpc": True, "slot": slot}
    driver = {"name": "slow", "delay_s": driver_delay_s}
    card = {"address": "0000:01:00.0", "kind": "endpoint", "serial": 1, "bars": [0x4000], "driver": driver}
    machine: tuple[dict[str, Any], ...] = tuple({"vendor": 0x8086, "device": 1} | table for table in (port, card))
    protect = plan_types.KernelConfig(firmware_first=firmware_first)
    return SimulationPlan(seed=0, topology=machine, actions=actions, protect=protect)


async def refuse(*_):
    return make_refusal(Reason.POLICY, "sabotaged")


def broken_guarantees(plan: SimulationPlan) -> set[str]:
    return {violation.text.partition(":")[0] for violation in run_plan(plan).violations}


@pytest.mark.system
@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
def test_guarantees_hold_without_faults(mode):
    resets = 0
    for outcome in run_seeds(range(BATCH), jobs=1, faults=False, mode=mode):
        assert not outcome.violations, f"holdfast explore --mode {mode} --no-faults --first-seed {outcome.plan.seed}"
        resets += outcome.reset_count
    assert resets > 0


@pytest.mark.parametrize("firmware_first", [False, True])
def test_p3_slow_recovery_keeps_the_card(monkeypatch: pytest.MonkeyPatch, firmware_first: bool) -> None:
    async def always_idle(_: object, ports: Collection[Address], __: object) -> dict[Address, KernelActivity]:
        return dict.fromkeys(ports, KernelActivity.IDLE)

    plan = one_slot(CONTAIN, firmware_first=firmware_first)
    assert not broken_guarantees(plan)

    # The lease of the kernel service defers hotplug too, but may come late.
    monkeypatch.setattr(KernelActivityLeases, "try_open", refuse)
    assert "P3" not in broken_guarantees(plan)

    monkeypatch.setattr(SimulatedKernel, "get_recovery_activity", always_idle)
    outcome = run_plan(plan)
    assert "the card has recovered" in {event.data.get("why") for event in outcome.events}
    assert "device.removed" not in {event.what for event in outcome.events}

    monkeypatch.setattr(CardJudge, "_is_outdated", lambda *_: False)
    assert "P3" in broken_guarantees(plan)


def test_p4_swapped_card_is_replaced(monkeypatch):
    plan = one_slot(CONTAIN, SWAP)
    assert not broken_guarantees(plan)

    # A bind alone makes pciehp compare presence only.
    monkeypatch.setattr(progress, "plan_hand_over", lambda facts, _: () if facts.has_pciehp else (HandOverStep.BIND,))
    assert "P4" in broken_guarantees(plan)


@pytest.mark.parametrize("actions", [(PULL,), (CONTAIN, PULL)], ids=["idle", "during a recovery"])
def test_p8_hotplug_hands_over_a_pulled_card(monkeypatch, actions):
    monkeypatch.setattr(SlotWatch, "examine", lambda *_: None)
    plan = one_slot(*actions)
    assert not broken_guarantees(plan)

    monkeypatch.setattr(SlotTakeovers, "hand_over", refuse)
    assert "P8" in broken_guarantees(plan)


def test_p8_pull_is_recognized_during_the_recovery(monkeypatch):
    monkeypatch.setattr(SlotWatch, "examine", lambda *_: None)
    after = CardHistory.after
    monkeypatch.setattr(
        CardHistory, "after", lambda history, reading, *rest: after(history, reading._replace(is_present=True), *rest)
    )
    assert "P8" in broken_guarantees(one_slot(CONTAIN, PULL))


@pytest.mark.parametrize(
    "fault",
    [
        plan_types.ServiceFault(at=0.0, service="fabric", for_s=40.0),
        plan_types.ServiceFault(at=0.0, service="fabric", frozen=True, for_s=40.0),
        plan_types.ServiceFault(at=0.0, service="hotplug", for_s=40.0),
        plan_types.NatsFault(at=0.0, for_s=40.0),
    ],
    ids=["fabric dead", "fabric frozen", "hotplug dead", "NATS dead"],
)
def test_p8_watchdog_hands_over_a_pulled_card(monkeypatch, fault):
    plan = one_slot(fault, PULL)
    assert not broken_guarantees(plan)

    monkeypatch.setattr(SlotWatch, "examine", lambda *_: None)
    assert "P8" in broken_guarantees(plan)


@pytest.mark.parametrize(
    ("service", "owner", "method"),
    [("fabric", SimulatedKernel, "arm_pciehp_watchdog"), ("hotplug", SlotProtection, "needs_reconcile")],
)
def test_slot_returns_to_pciehp(monkeypatch: pytest.MonkeyPatch, service: str, owner: type, method: str) -> None:
    plan = one_slot(plan_types.ServiceFault(at=0.0, service=service, for_s=40.0))
    assert not broken_guarantees(plan)

    original = getattr(owner, method)
    # Taking the slot at the start must still work.
    sabotaged = (
        (lambda *_: WatchdogStatus())
        if service == "fabric"
        else (lambda self: original(self) and self._is_hotplug_alive)
    )
    monkeypatch.setattr(owner, method, sabotaged)
    assert "P2" in broken_guarantees(plan)


def test_p4_card_swapped_while_the_fabric_is_dead_is_replaced() -> None:
    """pciehp discards latched events when it is bound, so the watchdog has to remove the old device."""
    fabric_dies = plan_types.ServiceFault(at=0.0, service="fabric", for_s=60.0)
    insert = plan_types.HardwareInjection(
        at=5.0, inject=Inject(what=Injection.INSERT, target=PORT, card={"0": {"serial": 2}})
    )
    assert not broken_guarantees(one_slot(fabric_dies, PULL, insert, driver_delay_s=0.0))


def test_p4_card_swapped_during_a_recovery_while_the_fabric_is_dead_is_replaced() -> None:
    assert not broken_guarantees(one_slot(plan_types.ServiceFault(at=0.0, service="fabric", for_s=40.0), SWAP))


def test_p7_repeated_hand_over_is_not_applied_to_the_next_card(monkeypatch):
    send, repeats = FabricClient.hand_over, []

    async def repeat(client, command):
        await asyncio.sleep(REPEAT_AFTER_S)
        with contextlib.suppress(RefusedError):
            await send(client, command)

    async def send_twice(client, command):
        monkeypatch.setattr(FabricClient, "hand_over", send)
        repeats.append(asyncio.create_task(repeat(client, command)))
        await send(client, command)

    def run():
        monkeypatch.setattr(FabricClient, "hand_over", send_twice)
        interrupt = Inject(what=Injection.INTERRUPT, target=PORT, service="hotplug")  # keeps the run going
        last = plan_types.HardwareInjection(at=2 * REPEAT_AFTER_S, inject=interrupt)
        return broken_guarantees(one_slot(SWAP, last, driver_delay_s=0.0))

    assert not run()
    assert [task.result() for task in repeats] == [None]

    monkeypatch.setattr("holdfast.services.fabric.takeovers.random_id", lambda _: "same")
    assert "P4" in run()


def test_p2_card_that_did_not_respond_to_the_fabrics_rescan_is_protected_later(monkeypatch):
    insert = plan_types.HardwareInjection(at=5.0, inject=Inject(what=Injection.INSERT, target=PORT))
    contain_after_enumeration = msgspec.structs.replace(CONTAIN, at=5.16)
    monkeypatch.setattr(KernelActivityLeases, "try_open", refuse)  # the close of that lease would rescan
    plan = one_slot(PULL, insert, contain_after_enumeration, driver_delay_s=0.3)
    assert not broken_guarantees(plan)

    monkeypatch.setattr(RescanRetries, "update", lambda *_: None)
    assert "P4" in broken_guarantees(plan)


def test_run_is_reproducible_from_its_file() -> None:
    plan = generate_plan(3, mode=Mode.PROTECT)

    assert run_plan(decode_plan(encode_plan(plan).encode())).digest == run_plan(plan).digest


def test_plan_file_of_the_default_mode_has_no_protect_field() -> None:
    assert "protect" not in encode_plan(generate_plan(0))


@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
def test_p3_hold_that_ends_during_a_kernel_recovery_waits_for_it(monkeypatch, mode):
    hold = plan_types.OperatorRequest(at=0.0, operation="hold", target=PORT, for_s=1.0, drivers=HoldDriverPolicy.KEEP)
    plan = one_slot(hold, msgspec.structs.replace(CONTAIN, at=0.5), driver_delay_s=3.0)
    plan = msgspec.structs.replace(plan, **{"protect": msgspec.UNSET, mode.value: plan.protect})

    def run():
        outcome = run_plan(plan)
        return outcome.violations, find_reset_writes(outcome.events, Topology(outcome.functions))

    async def do_not_wait(*_):
        pass

    assert run() == ((), ())

    monkeypatch.setattr(procedures, "wait_for_kernel_recoveries", do_not_wait)
    assert run()[1] == (PORT,), "the fabric releases the containment under the kernel's recovery"


def read_saved_run(name):
    return decode_plan((Path(__file__).parent / f"failed/protect-{name}.json").read_bytes())


@pytest.mark.parametrize(("cuts_power", "follows_up"), [(True, False), (False, True), (False, False)])
def test_p4_card_that_returns_during_its_removal_needs_one_of_two_guards(monkeypatch, cuts_power, follows_up):
    """Lockdown prevents the first, and a stop of the fabric the second."""
    perform = HandOverModel._perform_step

    async def keep_power(model, slot, step):
        if step is not HandOverStep.CUT_POWER:
            await perform(model, slot, step)

    if not cuts_power:
        monkeypatch.setattr(HandOverModel, "_perform_step", keep_power)
    if not follows_up:
        monkeypatch.setattr(progress.HandOverProgress, "_follow_up", lambda *_: None)
    broken = broken_guarantees(read_saved_run("card-returns-during-a-slow-removal"))
    assert ("P4" in broken) is not (cuts_power or follows_up)


def test_second_stage_resets_a_switch_whose_cards_have_kept_their_drivers():
    events = run_plan(read_saved_run("second-stage-of-a-switch-with-bound-drivers")).events
    steps = [event.data for event in events if event.cause == "second_stage" and event.data.get("step") == "reset"]
    assert steps
    assert not any("skipped" in step for step in steps)


def test_p4_reseated_card_gets_a_new_generation_even_if_its_record_cannot_be_read_again(monkeypatch):
    async def fail(*_):
        raise NoReply

    monkeypatch.setattr(DeviceRegistry, "reload_functions", fail)
    insert = plan_types.HardwareInjection(at=1.5, inject=Inject(what=Injection.INSERT, target=PORT))
    plan = one_slot(PULL, insert, driver_delay_s=0.0)
    port, card = plan.topology
    topology = (port | {"dpc": False}, card)  # DPC would keep the port contained
    outcome = run_plan(msgspec.structs.replace(plan, topology=topology, protect=msgspec.UNSET, guard=plan.protect))
    assert not outcome.violations
    assert [event.data["generation"] for event in outcome.events if event.what == "device.added"] == [1, 2]
