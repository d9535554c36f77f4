"""The command of a hold is recorded without anything that may be a secret."""

import pytest

from holdfast.services.console.commands.hold.command_text import describe_command
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import decode, encode
from holdfast.shared.protocol.fabric import hash_client_key
from holdfast.shared.protocol.requests import Hold


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["./flash.sh"], "./flash.sh"),
        (["flash", "-U", "admin", "-P", "hunter2", "fw.bin"], "flash ... fw.bin"),
        (["flash", "--image=fw.bin", "--token=abc", "https://ann:hunter2@example.com/fw"], "flash fw.bin ..."),
        (["sh", "-c", "PASSWORD=hunter2 flash fw.bin"], "sh ..."),
        (["flash", "x" * 5000], "flash ..."),
    ],
)
def test_only_the_program_and_existing_files_are_named(words, text, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "fw.bin").touch()
    assert describe_command(words) == text


def test_any_command_becomes_one_printable_line_that_a_request_can_carry():
    text = describe_command(["a\nb\x1b[2J\udcff" * 100])
    request = Hold(port=Address.parse("00:01.0"), client=hash_client_key("key"), command=text)
    assert text.isprintable()
    assert decode(encode(request), Hold) == request
