"""The replay plan: its injections, its topology, and the source of each premise (docs/reference/diagnosis.md)."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from holdfast.services.laboratory.replay.plan import ReplayPlan, make_replay_plans
from holdfast.services.laboratory.replay.premises import PremiseSource
from holdfast.services.laboratory.replay.steps import LinkOutcome
from holdfast.shared import kernel_log
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import Injection
from tests.unit.console.logs import DATA, DMESG, load

PORT = "pcieport 0000:00:01.0:"
CONTAINED = f"{PORT} DPC: containment event, status:0x1f01 source:0x0000"


def plan_of_file(path: Path) -> ReplayPlan:
    (only,) = make_replay_plans(load(path))
    return only


def plan_of_text(text: str) -> ReplayPlan:
    (only,) = make_replay_plans(kernel_log.parse_log(text, "some.log"))
    return only


def functions(plan: ReplayPlan) -> dict[str, dict[str, Any]]:
    return {function["address"]: function for function in tomllib.loads(plan.topology)["function"]}


def parents(plan: ReplayPlan) -> dict[str, str | None]:
    return {address: function.get("under") for address, function in functions(plan).items()}


def injections(plan: ReplayPlan) -> list[tuple[Injection, str]]:
    return [(step.inject.what, str(step.inject.target)) for step in plan.steps]


def premises_text(plan: ReplayPlan, basis: PremiseSource) -> str:
    return "\n".join(f"{premise.line}: {premise.statement}" for premise in plan.premises if premise.basis is basis)


def test_log_03_is_one_error_at_the_port_named_by_its_registers() -> None:
    replay = plan_of_file(DATA / "03.txt")

    (step,) = replay.steps
    assert step.inject.what is Injection.ERROR
    assert step.inject.target == Address.parse("0004:00:00.0")
    assert step.inject.names == ("CmpltAbrt",)
    assert step.inject.severity == "nonfatal"
    assert step.inject.header == (0x60008010, 0x010000FF, 0x00001000, 0x9C4C0000)


def test_log_03_topology_has_a_dpc_slot_and_two_slow_functions() -> None:
    by_address = functions(plan_of_file(DATA / "03.txt"))

    assert set(by_address) == {"0004:00:00.0", "0004:01:00.0", "0004:01:00.1"}
    port = by_address["0004:00:00.0"]
    assert (port["kind"], port["bus"], port["dpc"]) == ("root_port", [1, 1], True)
    assert "slot" in port
    first, second = by_address["0004:01:00.0"], by_address["0004:01:00.1"]
    assert first["driver"]["delay_s"] == {"error_detected": 2.365}
    assert second["driver"]["delay_s"] == {"error_detected": 2.431}
    assert {first["driver"]["error_detected"], second["driver"]["error_detected"]} == {"need_reset"}
    assert first["serial"] == second["serial"], "one card, one serial number"


def test_the_kernels_reactions_are_not_injected() -> None:
    """`Link Down` in line 21 of log 03 is the kernel's 4 s timeout, 1.1 s before the reset that it disrupts."""
    replay = plan_of_file(DATA / "03.txt")

    assert all(step.inject.what not in {Injection.LINK_DOWN, Injection.REMOVE} for step in replay.steps)


def test_premise_without_a_log_line_is_assumed() -> None:
    assumed = premises_text(plan_of_file(DATA / "03.txt"), PremiseSource.ASSUMED)

    assert "None: 0004:01:00.0 mlx5_core: slot_reset votes recovered" in assumed
    assert "None: 0004:01:00.1 mlx5_core: slot_reset votes recovered" in assumed
    assert "a link trains within" in assumed


def test_premise_from_the_log_has_its_line_number() -> None:
    log = premises_text(plan_of_file(DATA / "03.txt"), PremiseSource.LOG)

    assert "3: nonfatal error CmpltAbrt at 0004:00:00.0" in log
    assert "15: 0004:01:00.0 mlx5_core: error_detected takes 2.365 s and votes need_reset" in log
    assert "28: 0004:01:00.1 mlx5_core: error_detected takes 2.431 s and votes need_reset" in log
    assert all(
        premise.line is not None
        for premise in plan_of_file(DATA / "03.txt").premises
        if premise.basis is PremiseSource.LOG
    )


def test_log_01_drive_is_below_a_switch_with_an_inferred_upstream_port() -> None:
    replay = plan_of_file(DATA / "01.txt")
    by_address = functions(replay)

    assert parents(replay) == {
        "0000:a5:01.0": None,
        "0000:a8:00.0": "0000:a5:01.0",
        "0000:a9:10.0": "0000:a8:00.0",
        "0000:ab:00.0": "0000:a9:10.0",
    }
    assert by_address["0000:a5:01.0"]["bus"] == [0xA8, 0xAB]
    assert by_address["0000:a8:00.0"]["bus"] == [0xA9, 0xAB]
    assert by_address["0000:a9:10.0"]["bus"] == [0xAB, 0xAB]
    assert "slot" in by_address["0000:a9:10.0"]


@pytest.mark.parametrize(("log", "line"), [(DATA / "01.txt", 2), (DMESG / "07.txt", 1)], ids=["01", "07"])
def test_firmware_first_host_is_detected(log: Path, line: int) -> None:
    replay = plan_of_file(log)

    assert tomllib.loads(replay.topology)["firmware_first"] is True
    assert f"{line}: the host is firmware first: containment is reported by EDR" in premises_text(
        replay, PremiseSource.LOG
    )


def test_a_host_that_handles_containment_itself_is_not_firmware_first() -> None:
    assert tomllib.loads(plan_of_file(DATA / "03.txt").topology)["firmware_first"] is False


def test_callback_without_an_end_line_is_given_no_delay() -> None:
    replay = plan_of_file(DATA / "01.txt")

    assumed = premises_text(replay, PremiseSource.ASSUMED)
    assert "11: 0000:ab:00.0 nvme: error_detected takes no time and votes need_reset" in assumed
    assert functions(replay)["0000:ab:00.0"]["driver"]["delay_s"] == {"error_detected": 0.0}


def test_log_07_is_rp_pio_above_four_slots_and_a_dead_port() -> None:
    replay = plan_of_file(DMESG / "07.txt")

    assert injections(replay) == [(Injection.STUCK_TRAINING, "0000:66:08.0"), (Injection.DPC, "0000:64:02.0")]
    assert replay.steps[1].inject.reason == "rp_pio"
    assert [str(function) for function in replay.ports_by_endpoint] == [
        "0000:69:00.0",
        "0000:6a:00.0",
        "0000:6c:00.0",
        "0000:6e:00.0",
        "0000:79:00.0",
    ]


def test_log_07_drives_are_beside_the_dead_port_and_mpt3sas_below_it() -> None:
    """Slot(211) logged (line 14) while 66:08.0 did not respond (line 12), and mpt3sas read all ones (line 29)."""
    replay = plan_of_file(DMESG / "07.txt")
    parent_of = parents(replay)

    drives = ("0000:69:00.0", "0000:6a:00.0", "0000:6c:00.0", "0000:6e:00.0")
    assert [parent_of[drive] for drive in drives] == ["0000:68:00.0", "0000:68:04.0", "0000:68:0c.0", "0000:68:14.0"]
    assert parent_of["0000:67:00.0"] == "0000:66:01.0"
    assert replay.ports_by_endpoint[Address.parse("0000:79:00.0")] == tuple(
        map(Address.parse, ("0000:78:00.0", "0000:72:1c.0", "0000:66:08.0", "0000:64:02.0"))
    )
    assert functions(replay)["0000:79:00.0"]["driver"]["name"] == "mpt3sas"
    inferred = premises_text(replay, PremiseSource.INFERRED)
    assert "11: mpt3sas_cm0 is 0000:79:00.0" in inferred
    assert "None: 0000:6e:00.0 is below 0000:68:14.0" in inferred
    assumed = premises_text(replay, PremiseSource.ASSUMED)
    assert "None: the port above bus 67 is 0000:66:01.0: the log does not name it" in assumed
    assert "None: a card is at 0000:79:00.0 below 0000:66:08.0: the log does not name one" in assumed


SWITCH = (
    "pcieport 0000:64:02.0: DPC: containment event, status:0x1f01 source:0x0000",
    "pcieport 0000:66:08.0: can't change power state from D3cold to D0 (config space inaccessible)",
    "pcieport 0000:68:00.0: pciehp: Slot(211): Link Down",
    "nvme 0000:69:00.0: something",
)


def test_slot_that_logged_before_a_port_died_may_be_below_it() -> None:
    """Only a message after line 2 shows that 68:00.0 is not below the dead port."""
    contained, dead, link_down, drive = SWITCH

    later = parents(plan_of_text(f"{contained}\n{dead}\n{link_down}\n{drive}"))
    before = parents(plan_of_text(f"{link_down}\n{contained}\n{dead}\n{drive}"))

    assert later["0000:67:00.0"] == "0000:66:01.0"
    assert before["0000:67:00.0"] == "0000:66:08.0"


def test_log_07_later_errors_are_consequences_and_not_injected() -> None:
    replay = plan_of_file(DMESG / "07.txt")

    assert {step.line for step in replay.steps} == {2}


def test_log_07_rp_pio_type_is_assumed_because_its_status_is_0() -> None:
    replay = plan_of_file(DMESG / "07.txt")

    assert replay.steps[1].inject.names == ("memory_timeout",)
    assert "2: the log does not name the failed request; using memory_timeout" in premises_text(
        replay, PremiseSource.ASSUMED
    )


def test_rp_pio_status_names_the_failed_requests() -> None:
    replay = plan_of_text(
        "pcieport 0000:00:01.0: DPC: containment event, status:0x1f07 source:0x0000\n"
        "pcieport 0000:00:01.0: DPC: rp_pio_status: 0x00010004, rp_pio_mask: 0x00000303\n"
    )

    assert replay.steps[0].inject.names == ("config_timeout", "memory_unsupported")


def test_log_08_surprise_down_without_return_is_an_assumed_removal() -> None:
    """Log 08 has no timestamps and no presence line. SDES alone is ambiguous: line 7 shows that the link stays down."""
    replay = plan_of_file(DMESG / "08.txt")

    assert injections(replay) == [(Injection.REMOVE, "0000:00:01.4")]
    assert "7: the link below 0000:00:01.4 stays down" in premises_text(replay, PremiseSource.INFERRED)
    premise = (
        "7: the card below 0000:00:01.4 is removed: the log does not show the presence state, so PDS = 0 is assumed"
    )
    assert premise in premises_text(replay, PremiseSource.ASSUMED)


def test_log_15_link_is_unstable_from_the_second_link_down() -> None:
    replay = plan_of_file(DMESG / "15.txt")

    assert [(step.line, step.inject.what, step.wait_until_idle) for step in replay.steps] == [
        (2, Injection.LINK_FLAP, False),
        (11, Injection.UNSTABLE_LINK, True),
        (11, Injection.LINK_FLAP, False),
    ]
    unstable = replay.steps[1].inject
    assert (unstable.for_s, unstable.count) == (0.006, 0), "6 ms after it trained, always"
    port = functions(replay)["0000:00:00.0"]
    assert ("slot" in port, port["dpc"]) == (False, False)
    assert "driver" not in functions(replay)["0000:01:00.0"]


def test_log_15_lists_its_assumptions() -> None:
    replay = plan_of_file(DMESG / "15.txt")

    assumed = premises_text(replay, PremiseSource.ASSUMED)
    assert "11: the gap of 33.1 s before line 11 is compressed to 1 s" in assumed
    assert "14: the link below 0000:00:00.0 drops 6 ms after it trains, every time from now on" in assumed


def variants(name: str) -> dict[LinkOutcome | None, ReplayPlan]:
    return {plan.variant: plan for plan in make_replay_plans(load(DMESG / name))}


def test_log_18_has_one_plan_for_each_possible_link_outcome() -> None:
    by_ending = variants("18.txt")

    assert {ending: injections(plan)[-1] for ending, plan in by_ending.items()} == {
        LinkOutcome.RETURNS: (Injection.LINK_FLAP, "0000:00:02.0"),
        LinkOutcome.GONE: (Injection.LINK_DOWN, "0000:00:02.0"),
    }
    returns, gone = (premises_text(by_ending[ending], PremiseSource.ASSUMED) for ending in LinkOutcome)
    assert "6: the link below 0000:00:02.0 comes back; the log does not say" in returns
    assert "6: the link below 0000:00:02.0 stays down; the log does not say" in gone


def test_successful_recovery_implies_that_the_link_came_back() -> None:
    replay = plan_of_text(
        "pcieport 0000:00:01.0: PCIe Bus Error: severity=Uncorrected (Fatal), type=Transaction Layer, (Receiver ID)\n"
        "pcieport 0000:00:01.0:   device [8086:6f04] error status/mask=00000020/00000000\n"
        "pcieport 0000:00:01.0: AER: device recovery successful\n"
    )

    assert injections(replay) == [(Injection.LINK_FLAP, "0000:00:01.0")]
    assert "3: the link below 0000:00:01.0 comes back" in premises_text(replay, PremiseSource.INFERRED)


def test_long_gap_is_compressed_and_listed_as_an_assumption() -> None:
    replay = plan_of_text(f"[10.0] {CONTAINED}\n[11.0] {PORT} AER: device recovery successful\n[113.9] {CONTAINED}\n")

    assert [(step.after_s, step.wait_until_idle) for step in replay.steps] == [(0.0, False), (1.0, True)]
    assert "3: the gap of 103.9 s before line 3 is compressed to 1 s" in premises_text(replay, PremiseSource.ASSUMED)


def test_driver_without_callbacks_is_modelled_as_such() -> None:
    for replay in variants("18.txt").values():
        assert functions(replay)["0000:02:00.0"]["driver"] == {"name": "nvidia", "callbacks": False}


@pytest.mark.parametrize("text", [f"{PORT} AER: device recovery failed\n", "milk\nbread\n"])
def test_log_with_only_kernel_reactions_has_no_plan(text: str) -> None:
    assert make_replay_plans(kernel_log.parse_log(text, "some.log")) == ()


@pytest.mark.parametrize(
    ("between_s", "injected"),
    [(0.006, [1]), (4.9, [1]), (5.1, [1, 3])],
)
def test_error_soon_after_a_recovery_is_a_consequence_not_an_input(between_s: float, injected: list[int]) -> None:
    replay = plan_of_text(
        f"[  100.000000] {CONTAINED}\n"
        "[  101.000000] pcieport 0000:00:01.0: AER: device recovery failed\n"
        f"[{101 + between_s:12.6f}] {CONTAINED}\n"
    )

    assert [step.line for step in replay.steps] == injected


def test_without_timestamps_only_the_first_failure_is_injected() -> None:
    replay = plan_of_text(f"{CONTAINED}\npcieport 0000:00:01.0: AER: device recovery failed\n{CONTAINED}\n")

    assert [step.line for step in replay.steps] == [1]


def test_root_port_is_added_if_the_log_names_none() -> None:
    text = (
        "nvme 0000:01:00.0: PCIe Bus Error: severity=Uncorrected (Non-Fatal), type=Transaction Layer, (Requester ID)\n"
        "nvme 0000:01:00.0:   device [144d:a808] error status/mask=00004000/00000000\n"
        "nvme 0000:01:00.0:    [14] CmpltTO                (First)\n"
    )

    replay = plan_of_text(text)

    assert [(step.inject.what, str(step.inject.target)) for step in replay.steps] == [(Injection.ERROR, "0000:01:00.0")]
    assert functions(replay)["0000:00:01.0"]["kind"] == "root_port"
    assert functions(replay)["0000:01:00.0"]["under"] == "0000:00:01.0"


def test_card_is_added_if_the_log_names_none() -> None:
    text = "pcieport 0000:00:01.0: DPC: containment event, status:0x1f05 source:0x0100\n"

    replay = plan_of_text(text)

    assert [str(function) for function in replay.ports_by_endpoint] == ["0000:01:00.0"]
    assert replay.steps[0].inject.reason == "err_fatal"
    assert replay.steps[0].inject.source == Address.parse("0000:01:00.0")


SLOT = f"{PORT} pciehp: Slot(4)"


@pytest.mark.parametrize(
    ("said", "happened"),
    [
        (f"[10.0] {SLOT}: Link Down\n[10.5] {SLOT}: Link Up\n", [Injection.LINK_FLAP]),
        (f"[10.0] {SLOT}: Card not present\n[60.0] {SLOT}: Card present\n", [Injection.REMOVE, Injection.INSERT]),
        (f"[10.0] {SLOT}: Link Down\n[60.0] {SLOT}: Link Up\n", [Injection.LINK_DOWN, Injection.LINK_UP]),
        (f"[10.0] {SLOT}: Card present\n", [Injection.INSERT]),
        (f"[10.0] {PORT} pciehp: Slot(4): Power fault\n", [Injection.POWER_FAULT]),
        (f"[10.0] {CONTAINED}\n[10.5] {SLOT}: Link Down\n", [Injection.DPC]),
    ],
)
def test_hotplug_messages_without_an_error_become_injections(said: str, happened: list[Injection]) -> None:
    assert [injection for injection, _ in injections(plan_of_text(said))] == happened
