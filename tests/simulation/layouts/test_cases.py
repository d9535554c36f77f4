"""A sample of what `python -m tests.simulation.layouts` runs, and the results that an operator sees."""

import json

import msgspec
import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode
from tests.simulation.escalation.rig import CARD, start_rig

from .cases import SRIOV, UNASSIGNED_KINDS, Case, Traits, generate_case
from .run import Update, check_update, list_faults, play, run_in_virtual_time
from .traits import apply_traits

IMAGE = {"class": 0x120000, "bars": [0x10000, 0x4000]}


@pytest.mark.smoke
def test_a_card_is_as_usable_as_after_a_fresh_enumeration():
    for seed in (*range(4), 11, 83, 103, 106, 7168):
        play(generate_case(seed))


@pytest.mark.parametrize(
    ("operation", "bar", "verdict"),
    [
        ("unbind", 0x8000, "rebound"),
        ("keep", 0x8000, "rebound"),  # igb has no reset callbacks
        ("keep", 0x20000, "replaced"),
        ("reset", 0x20000, "rebound"),
        ("kernel_reset", 0x20000, "rebound"),  # the old address is still aligned
    ],
)
def test_one_line_says_what_has_changed(operation, bar, verdict):
    outcome, lines = play(Case(Mode.PROTECT, [IMAGE], [IMAGE | {"bars": [bar, 0x4000]}], operation))
    assert outcome.verdicts["0000:03:00.0"] == verdict
    assert ("Linux keeps the old one" in lines[0]) == ((operation, verdict) == ("keep", "rebound"))
    assert [line.partition(". ")[0] for line in lines] == [
        f"the card's layout has changed: 0000:03:00.0: BAR 0 from 64 KiB to {bar >> 10} KiB"
    ]


@pytest.mark.parametrize("bar", [0x10000, 0x40000])
def test_a_hold_ends_correctly_without_the_fields_that_0_7_0_does_not_save(monkeypatch, bar):
    async def save_nothing(functions, *_):
        return tuple(msgspec.structs.replace(saved, inode=msgspec.UNSET) for saved in functions)

    monkeypatch.setattr("holdfast.services.fabric.leases.saving.save_layouts", save_nothing)
    outcome, _ = play(Case(Mode.PROTECT, [IMAGE], [IMAGE | {"bars": [bar, 0x4000]}], victim="fabric", kill_at=1))
    assert outcome.verdicts["0000:03:00.0"] == "rebound"


@pytest.mark.system
def test_a_fabric_that_is_killed_while_it_sizes_leaves_no_wrong_address():
    for point in range(8, 44, 2):
        case = Case(Mode.GUARD, [IMAGE], [IMAGE], "keep", victim="fabric", kill_at=point)
        outcome, _ = run_in_virtual_time(lambda _, case=case: check_update(case, fits=True))
        assert outcome.exit_code is ExitCode.OK


def test_a_successor_sizes_the_bars_after_a_reset_by_the_kernel():
    new = [IMAGE | {"bars": [0x20000, 0x4000]}]
    outcome, _ = play(Case(Mode.PROTECT, [IMAGE], new, "kernel_reset", victim="coordinator"))
    assert outcome.verdicts["0000:03:00.0"] == "rebound"


def test_a_reset_that_the_kernel_has_refused_fails_although_the_driver_is_bound_again():
    async def reset(_):
        case = Case(Mode.PROTECT, [IMAGE], [IMAGE])
        async with start_rig(case.make_seat(case.old), case.mode) as rig:
            rig.kernel.driver_core.can_reset = lambda _: False
            return (await rig.stack.run_cli("reset", CARD, "--method", "kernel", "--yes"))[0], rig.card_works

    assert run_in_virtual_time(reset) == (ExitCode.FAILED, True)


@pytest.mark.parametrize("mode", [Mode.OWN, Mode.GUARD, Mode.PROTECT])
def test_a_card_whose_bar_does_not_fit_is_reported_with_that_cause(mode):
    outcome, _ = play(Case(mode, [IMAGE], [IMAGE | {"bars": [0x400_0000]}]))
    assert outcome.verdicts["0000:03:00.0"] == "failed"


@pytest.mark.parametrize("is_forgotten", [True, False])
@pytest.mark.parametrize("kind", UNASSIGNED_KINDS)
def test_an_unchanged_card_with_an_unassigned_bar_stays(kind, is_forgotten):
    image = [IMAGE | SRIOV]
    for operation in ("unbind", "keep"):
        case = Case(Mode.PROTECT, image, image, operation, traits=Traits(kind, is_forgotten))
        run_in_virtual_time(lambda _, case=case: check_update(case, fits=True))


@pytest.mark.parametrize(("added", "verdict"), [(0x4000, "rebound"), (0x400_0000, "failed")])
def test_an_added_bar_is_told_from_a_forgotten_one(added, verdict):
    new = IMAGE | {"bars": [*IMAGE["bars"], added]}
    outcome, lines = play(Case(Mode.PROTECT, [IMAGE], [new], traits=Traits("memory")))
    assert outcome.verdicts[CARD] == verdict
    assert ("BAR 2 from none" in lines[0], "BAR 4" in lines[0]) == (True, False)


@pytest.mark.smoke
def test_a_card_with_fewer_functions_keeps_its_power(capsys):
    async def update_and_escalate(_):
        case = Case(Mode.PROTECT, [IMAGE] * 4, [IMAGE] * 2)
        async with start_rig(case.make_seat(case.old), case.mode) as rig:
            verdicts = (await Update(rig, case).run()).verdicts
            assert [verdicts[f"0000:03:00.{number}"] for number in range(4)] == ["rebound"] * 2 + ["removed"] * 2
            assert not await rig.list_problems()
            code, _, _ = await rig.stack.run_cli("reset", "0000:03:00.3", "--escalate", "--yes", "--json")
            assert (code, "slot_power" in rig.steps) == (ExitCode.ABSENT, False)
            assert json.loads(capsys.readouterr().out)["remedy"]["action"] == "inspect"

    run_in_virtual_time(update_and_escalate)


@pytest.mark.parametrize("bars", [IMAGE["bars"], [0x20000]], ids=["unchanged", "stale"])
def test_a_sata_driver_that_has_missed_a_reset_does_not_wait_for_its_commands(bars):
    sata = IMAGE | {"class": 0x010601}
    outcome, _ = play(Case(Mode.PROTECT, [sata], [sata | {"bars": bars}], "keep"))
    assert outcome.verdicts[CARD] == ("rebound" if bars == IMAGE["bars"] else "replaced")


@pytest.mark.parametrize("operation", ["unbind", "keep", "reset"])
def test_a_driver_is_bound_again_after_an_unbind_that_outlasts_its_lease(operation):
    outcome, _ = play(Case(Mode.GUARD, [IMAGE], [IMAGE], operation, traits=Traits(unbind_s=90.0)))
    assert outcome.verdicts[CARD] == "failed"  # at that time. `play` requires the driver afterwards


def test_status_names_an_unbind_that_never_ends(capsys):
    async def hold(_):
        case = Case(Mode.GUARD, [IMAGE], [IMAGE], traits=Traits(unbind_s=1e6))
        async with start_rig(case.make_seat(case.old), case.mode, lambda rig: apply_traits(rig, case.traits)) as rig:
            await Update(rig, case).run()
            for command in ("status", "doctor"):
                await rig.stack.run_cli(command)
                assert "has not returned from an unbind" in " ".join(capsys.readouterr().out.split()), command

    run_in_virtual_time(hold)


def test_a_function_that_returns_with_the_next_image_of_a_hold_stays():
    class TwoUpdates(Update):
        async def _request(self, name, message, *reply):
            if name == "release":
                self.case = self.case._replace(new=self.case.old)
                await self._reload()
            return await super()._request(name, message, *reply)

    async def hold(_):
        case = Case(Mode.PROTECT, [IMAGE] * 3, [IMAGE] * 2, "reset_in_hold")
        async with start_rig(case.make_seat(case.old), case.mode) as rig:
            outcome = await TwoUpdates(rig, case).run()
            assert (outcome.verdicts["0000:03:00.2"], [*list_faults(rig)]) == ("rebound", [])

    run_in_virtual_time(hold)
