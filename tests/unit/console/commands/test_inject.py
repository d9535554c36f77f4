from pathlib import Path

import pytest

from holdfast.services.console.commands.inject import (
    parse_card_fields,
    parse_driver_fields,
    parse_tlp_header,
)
from holdfast.services.console.commands.injection_file import read_injection_file
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import build_injection
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import Injection


def test_a_tlp_header_is_four_doublewords_in_hexadecimal() -> None:
    assert parse_tlp_header("04000001 0000000f,01000000 0") == (0x0400_0001, 0xF, 0x0100_0000, 0)
    assert parse_tlp_header(None) == ()


@pytest.mark.parametrize("text", ["", "1 2 3", "1 2 3 100000000", "1 2 3 x", "1 2 3 4 5"])
def test_a_malformed_tlp_header_is_a_usage_error(text: str) -> None:
    with pytest.raises(Failure, match="write four dwords") as raised:
        parse_tlp_header(text)
    assert raised.value.code is ExitCode.USAGE


def test_cards_and_drivers_take_the_fields_of_the_topology_file() -> None:
    assert parse_card_fields(['0.serial="00-11"', "0.device=0x1234", "1.revision=2"]) == {
        "0": {"serial": "00-11", "device": 0x1234},
        "1": {"revision": 2},
    }
    assert parse_driver_fields(["slot_reset=disconnect", "delay_s={error_detected = 2.5}", "callbacks=false"]) == {
        "slot_reset": "disconnect",
        "delay_s": {"error_detected": 2.5},
        "callbacks": False,
    }


@pytest.mark.parametrize("setting", ["serial=1", "x.serial=1", "0.serial", "0.=1"])
def test_a_malformed_card_is_a_usage_error(setting: str) -> None:
    with pytest.raises(Failure, match="write "):
        parse_card_fields([setting])


def test_a_file_of_injections_is_read_in_order(tmp_path: Path) -> None:
    file = tmp_path / "story.toml"
    file.write_text(
        '[[inject]]\nwhat = "error"\ntarget = "0000:3b:00.0"\nnames = ["MalfTLP"]\n'
        '[[inject]]\nwhat = "remove"\ntarget = "0000:00:02.0"\nafter_s = 0.5\n'
    )
    first, second = (entry.injection for entry in read_injection_file(file))
    assert (first.what, first.target, first.names) == (Injection.ERROR, Address.parse("3b:00.0"), ("MalfTLP",))
    assert (second.what, second.after_s) == (Injection.REMOVE, 0.5)


@pytest.mark.parametrize(
    ("content", "named"),
    [
        ("inject = 1", r"must contain only \[\[inject\]\] tables"),
        ('[[inject]]\nwhat = "remove"\ntarget = "nowhere"', "table 1: .*nowhere"),
        ('[[inject]]\nwhat = "explode"\ntarget = "0:0.0"', r"table 1: .*explode"),
        ('[[inject]]\nwhat = "remove"\ntarget = "00:02.0"\nwhen = 1', "table 1: .*when"),
        ("[[inject", "story.toml"),
    ],
)
def test_malformed_file_is_a_usage_error_with_its_location(tmp_path: Path, content: str, named: str) -> None:
    file = tmp_path / "story.toml"
    file.write_text(content)
    with pytest.raises(Failure, match=named) as raised:
        read_injection_file(file)
    assert raised.value.code is ExitCode.USAGE


def test_an_unknown_field_is_named_together_with_the_injection() -> None:
    with pytest.raises(Failure, match=r"inject remove 00:02\.0: .*count"):
        build_injection({"what": "remove", "target": "00:02.0", "count": "many"}, "inject remove 00:02.0")
