"""The commands that the documentation gives for a real host work on one."""

from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode
from tests.docs.blocks import ROOT, read_blocks
from tests.docs.shell import DocShell

from .holdfast import Holdfast

pytestmark = [pytest.mark.long_guest, pytest.mark.timeout(900)]
MODE: Final = Mode.GUARD


def test_documented_commands_work_on_a_real_host(holdfast: Holdfast, tmp_path: Path) -> None:
    """Holdfast is already running, because `holdfast up` would take minutes on an emulated CPU."""
    tool = tmp_path / "load-bitstream.sh"
    tool.write_text("#!/bin/sh\nsleep 1\n")
    tool.chmod(0o755)
    page = read_blocks(ROOT / "docs" / "holds.md")
    commands = [command for block in page if block.needs == "a real host" for command in block.commands]
    reader = DocShell(tmp_path, HOLDFAST_NATS_URL=holdfast.url, HOLDFAST_HOST=holdfast.host)
    reader.run_commands(commands)
