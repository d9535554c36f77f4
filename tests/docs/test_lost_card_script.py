"""The manual's program calls the user's command once for each loss of a card."""

import pytest

from tests.docs.blocks import ROOT, Command, commands_that_need
from tests.docs.simulator_shell import bench as bench  # noqa: PLC0414 - a fixture


@pytest.mark.system
def test_the_command_is_called_once_and_again_if_it_has_failed(bench):
    (program,) = commands_that_need("your command", ROOT / "docs/monitoring.md")
    (bench.folder / "on-failure").write_text('#!/bin/sh\necho "$1" >> calls\ntest -e works\n')
    (bench.folder / "on-failure").chmod(0o755)
    bench.start("holdfast up")
    bench.run_commands(
        [
            program,
            Command("holdfast inject driver 04:00.0 --driver slot_reset=disconnect && holdfast inject dpc 04:00.0", ""),
            Command("until holdfast status | grep 'has failed'; do :; done", ""),
            Command(f"! {program.line}", "CalledProcessError"),
            Command("touch works", ""),
            program,
            program,
        ]
    )
    assert (bench.folder / "calls").read_text().split() == ["0000:02:01.0"] * 2
