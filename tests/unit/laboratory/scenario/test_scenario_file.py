"""The scenario file format. Mistakes are reported before anything is started."""

import tomllib
from pathlib import Path
from typing import Final

import pytest

from holdfast.services.laboratory.scenario.loader import ScenarioError, load_scenario, parse_scenario
from holdfast.services.laboratory.scenario.model import ForbiddenEvent, RunCliCommand
from holdfast.services.laboratory.stack.device_results import DeviceResult
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from tests.unit.laboratory.scenario.minimal_scenario import FILE, HEAD

EXPECT: Final = '[[expect]]\nwhat = "device.removed"\nport = "00:02.0"\n'


def problems(text: str) -> str:
    with pytest.raises(ScenarioError) as caught:
        parse_scenario(text, FILE)
    lines = str(caught.value).splitlines()
    assert all(line.startswith(f"{FILE}: ") for line in lines)
    return str(caught.value)


def test_a_scenario_is_read() -> None:
    scenario = parse_scenario(
        HEAD
        + "settings = {driver_s = 3}\n"
        + EXPECT
        + '[[inject]]\nupon = {what = "lease.opened", nth = 2}\nat = 0.5\nwhat = "remove"\ntarget = "00:02.0"\n'
        + '[[run]]\nargv = ["status"]\nexit = 3\n[[never]]\nwhat = "device.added"\n'
        + '[outcome]\n"3b:00.0" = "removed"\n',
        FILE,
    )
    assert scenario.settings == {"HOLDFAST_DRIVER_S": "3"}
    assert [timed.schedule.at for timed in scenario.steps] == [0.5, 0.0]
    assert scenario.steps[0].schedule.upon is not None
    assert scenario.steps[0].schedule.upon.nth == 2
    assert scenario.steps[1].action == RunCliCommand(argv=("status",), expected_exit_code=3)
    assert scenario.file.forbidden_events == (ForbiddenEvent(event_type=EventType.DEVICE_ADDED),)
    assert scenario.file.outcome == {Address.parse("3b:00.0"): DeviceResult.REMOVED}


def test_inline_topology_includes_its_virtual_functions() -> None:
    scenario = parse_scenario(
        'title = "t"\nfirmware_first = true\n[[function]]\naddress = "0000:00:01.0"\nkind = "root_port"\n'
        'vendor = 1\ndevice = 1\nbus = [16, 16]\n[[function]]\naddress = "0000:10:00.0"\nkind = "endpoint"\n'
        "vendor = 1\ndevice = 2\nari = true\nsriov = {total = 2, device = 0x154c, offset = 16, stride = 1}\ndriver = "
        "{name = 'a \"b\"'}\n"
        '[outcome]\n"10:02.1" = "kept"\n',
        FILE,
    )
    assert tomllib.loads(scenario.topology)["firmware_first"] is True
    again = parse_scenario(f'title = "t"\n{scenario.topology}[outcome]\n"10:02.1" = "kept"\n', FILE)
    assert again.topology == scenario.topology


def test_all_unknown_names_are_reported_together() -> None:
    message = problems(f'{HEAD}{EXPECT}after = "nothing"\n[[never]]\nwhat = "slot.state"\ndata = {{state = "off"}}\n')
    for part in ("named 'nothing'", "has no field 'state'"):
        assert part in message


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "has no expectations"),
        ("surprise = 1\n", "unknown field `surprise`"),
        ("number = 39\n", "number"),
        ("[settings]\nready = 1\n", "unknown setting 'ready'"),
        ('[[kill]]\nservice = "hotplugs"\n', "unknown service 'hotplugs'"),
        ("[[run]]\nargv = []\n", "[[run]] 1"),
        ('[[expect]]\nwhat = "device.vanished"\n', "unknown value `device.vanished`"),
        ('[[expect]]\nwhat = "device.removed"\nport = "00:09.0"\n', "there is no 0000:00:09.0 in the topology"),
        ('[[expect]]\nwhat = "slot.state"\ndata = {state = "off"}\n', "event slot.state has no field 'state'"),
        ('[[expect]]\nwhat = "slot.state"\ndata = {to = "gone"}\n', "field to of event slot.state cannot be 'gone'"),
        (EXPECT + 'after = "nothing"\n', "no [[expect]] table is named 'nothing'"),
        (EXPECT + "at_least = 0\n", "at_least"),
        (EXPECT + "unknown = 0\n", "unknown field `unknown`"),
        ('[outcome]\n"00:09.0" = "kept"\n', "there is no 0000:00:09.0 in the topology"),
        ('[outcome]\n"3b:00.0" = "fine"\n', "`fine`"),
        ('[outcome]\n"nonsense" = "kept"\n', "nonsense"),
        (EXPECT + '[[inject]]\nwhat = "explode"\ntarget = "00:02.0"\n', "unknown value `explode`"),
        (EXPECT + '[[inject]]\nat = nan\nwhat = "remove"\ntarget = "00:02.0"\n', "[[inject]] 1"),
        (EXPECT + '[[restart]]\nservice = "hotplug"\ndone = "x"\n', "no timed table is named 'x'"),
        (EXPECT + '[[run]]\nargv = ["status"]\nends_after = "x"\n', "no [[expect]] table is named 'x'"),
        (
            EXPECT + '[[register]]\nfunction = "00:02.0"\nregister = "slot_controls"\nvalue = 0\n',
            "unknown register 'slot_controls'",
        ),
        (
            EXPECT + '[[register]]\nfunction = "00:02.0"\nregister = "slot_control"\nset = ["pdce"]\n',
            "slot_control has no bit 'pdce'",
        ),
        (
            EXPECT + '[[register]]\nfunction = "00:02.0"\nregister = "slot_control"\n',
            "specify `set`, `clear` or `value`",
        ),
        (EXPECT + "[settings]\ndriver_s = -1\n", "HOLDFAST_DRIVER_S=-1 must be above 0"),
        (EXPECT + "[[function]]\naddress = '00:00.0'\n", "specify exactly one of"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else None,
)
def test_invalid_scenario_is_refused_with_its_reason(text: str, reason: str) -> None:
    assert reason in problems(HEAD + text)


def test_unreadable_file_is_refused_by_name(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"cannot read .*none\.toml: No such file"):
        load_scenario(tmp_path / "none.toml")
    (tmp_path / "bytes.toml").write_bytes(b"title = \xff")
    with pytest.raises(ScenarioError, match="is not a UTF-8 text file"):
        load_scenario(tmp_path / "bytes.toml")
    assert "not valid TOML" in problems("title = ")
    assert "cannot read topology" in problems('title = "t"\ntopology = "elsewhere.toml"\n' + EXPECT)
    assert "exactly one of" in problems(HEAD + "[[function]]\naddress = '00:00.0'\n" + EXPECT)
