"""`holdfast inject --file` checks all of a file's tables before it injects the first."""

import msgspec
import pytest

from holdfast.services.machine.inject import FaultInjector
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HostClient, build_injection
from holdfast.shared.runtime import MemoryBus
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import simulated_stack_fixture
from tests.integration.cli import Cli
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

bench = simulated_stack_fixture(slot(1) + slot(2) + slot(3))
HARMLESS = 'what = "interrupt"\ntarget = "slot:1"\nservice = "aer"'


@pytest.fixture
def injected(monkeypatch):
    """The events that the simulator has applied or scheduled."""
    events, inject = [], FaultInjector.validate_and_schedule

    def record(injector, request, trace_id):
        effect = inject(injector, request, trace_id)
        if not request.dry_run:
            events.append(str(request.what))
        return effect

    monkeypatch.setattr(FaultInjector, "validate_and_schedule", record)
    return events


async def run_file(bench, file, *tables):
    file.write_text("".join(f"[[inject]]\n{table}\n" for table in tables))
    return await Cli(bench).run("inject", "--file", str(file))


@pytest.mark.parametrize(
    ("table", "named"),
    [
        ('what = "remove"\ntarget = "99:00.0"', "99:00.0"),
        ('what = "remove"\ntarget = "slot:99"', "slot 99"),
        ('what = "remove"\ntarget = "nowhere"', "nowhere"),
        ('what = "remove"\ntarget = "slot:2"\nwhen = 1', "when"),
        ('what = "remove"\ntarget = "slot:2"\nafter_s = -1', "after_s"),
        ('what = "remove"\ntarget = "slot:2"\ndry_run = true', "dry_run"),
        ('what = "error"\ntarget = "02:00.0"\nnames = ["MalfTPL"]', "MalfTPL"),
        ('what = "error"\ntarget = "02:00.0"', "names"),
        ('what = "dpc"\ntarget = "slot:2"\nreason = "fun"', "fun"),
        ('what = "hang"\ntarget = "slot:2"\nuntil = "noon"', "noon"),
        ('what = "interrupt_delay"\ntarget = "slot:2"\nservice = "pme"', "service"),
        ('what = "interrupt"\ntarget = "02:00.0"\nservice = "aer"', "02:00.0"),
        ('what = "driver"\ntarget = "02:00.0"\nafter_s = 1\ndriver = {dealy_s = 1}', "dealy_s"),
        ('what = "swap"\ntarget = "slot:2"\nafter_s = 1\ncard = {0 = {devise = 1}}', "devise"),
        ('what = "button"\ntarget = "slot:2"\nafter_s = 1', "button"),
        ('what = "insert"\ntarget = "slot:2"', "already has a card"),
        ('what = "driver"\ntarget = "00:02.0"\ndriver = {delay_s = 1}', "no driver"),
    ],
)
async def test_a_wrong_table_is_named_before_anything_is_injected(bench, tmp_path, injected, table, named):
    code, out, err = await run_file(bench, tmp_path / "mine.toml", HARMLESS, table)
    (line,) = err.splitlines()
    assert (bool(code), out, injected) == (True, "", [])
    assert "mine.toml, table 2: " in line
    assert named in line


async def test_a_table_may_name_a_function_that_an_earlier_one_adds(bench, tmp_path, injected):
    swap = 'what = "swap"\ntarget = "slot:3"\ncard = {1 = {vendor = 1, device = 2}}'
    error = 'what = "error"\ntarget = "03:00.1"\nnames = ["{}"]'
    code, _, err = await run_file(bench, tmp_path / "mine.toml", swap, error.format("RxEr"))
    assert (code, "table 2" in err, injected) == (ExitCode.POLICY, True, [])
    code, _, err = await run_file(bench, tmp_path / "mine.toml", swap, error.format("RxErr"))
    assert (code, injected) == (0, ["swap", "error"]), err


async def test_after_a_change_of_a_card_a_table_is_refused_in_its_turn(bench, tmp_path, injected):
    remove, insert = 'what = "remove"\ntarget = "02:00.0"', 'what = "insert"\ntarget = "slot:{}"'
    code, _, err = await run_file(bench, tmp_path / "mine.toml", remove, insert.format(2), insert.format(1), HARMLESS)
    assert (code, "table 3" in err, injected) == (ExitCode.POLICY, True, ["remove", "insert"])


@pytest.mark.parametrize(
    "field",
    ["count = 100_000_001", f"count = {2**64}", f"count = {-(2**64)}", "for_s = inf", "after_s = 1e300"],
)
async def test_a_value_over_its_limit_is_a_usage_error(bench, tmp_path, injected, field):
    table = f'what = "error"\ntarget = "slot:2"\nnames = ["RxErr"]\n{field}'
    code, _, err = await run_file(bench, tmp_path / "mine.toml", HARMLESS, table)
    (line,) = err.splitlines()
    assert (code, injected, "table 2" in line, "over the limit" in line) == (ExitCode.USAGE, [], True, True)


async def test_a_count_over_the_limit_is_refused_on_the_command_line(bench, injected):
    code, _, err = await Cli(bench).run("inject", "error", "01:00.0", "--name", "RxErr", "--count", str(10**9))
    assert (code, injected, len(err.splitlines())) == (ExitCode.USAGE, [], 1)


async def test_a_request_over_the_limit_is_refused_by_the_simulator(bench, injected):
    request = build_injection({"what": "error", "target": "01:00.0", "names": ["RxErr"]}, "")
    msgspec.structs.force_setattr(request, "count", 10**9)  # as an earlier release would send it
    client = HostClient(MemoryBus(bench.stack.server), BusTarget("memory", bench.stack.host))
    with pytest.raises(Failure, match="over the limit of 100,000,000") as raised:
        await client.send_injection(request)
    assert (raised.value.code, injected) == (ExitCode.USAGE, [])


@pytest.mark.parametrize(
    "table",
    [
        'what = "error"\nnames = ["RxErr"]\ncount = 100_000_000',
        'what = "error"\nnames = ["RxErr"]\ncount = 100_000_000\nfor_s = 3e9',
        f'what = "interrupt_lost"\nservice = "dpc"\ncount = {2**63 - 1}',
    ],
)
async def test_the_largest_values_are_injected(bench, tmp_path, injected, table):
    code, _, err = await run_file(bench, tmp_path / "mine.toml", f'target = "slot:3"\n{table}')
    assert (code, len(injected)) == (0, 1), err


async def test_a_field_of_another_event_is_a_warning(bench, tmp_path, injected):
    code, _, err = await run_file(bench, tmp_path / "mine.toml", HARMLESS, f"{HARMLESS}\nspeed = 1")
    assert (code, len(injected), err.count("warning")) == (0, 2, 1)
    assert "mine.toml, table 2: `speed` does not apply" in err


async def test_a_file_is_preferred_to_the_race_of_its_name(bench, tmp_path, injected, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, _, err = await Cli(bench).run("inject", "--file", "slot-rest.toml")
    assert (code, "neither a file nor one of the races" in err) == (ExitCode.USAGE, True)
    (tmp_path / "slot-reset.toml").write_text(f"[[inject]]\n{HARMLESS}")
    await Cli(bench).run("inject", "--file", "slot-reset.toml")
    assert injected == ["interrupt"]
