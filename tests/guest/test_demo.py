"""`make demo-guest` shows the table of the README."""

import re
import subprocess
import sys

import pytest

from tests.docs.blocks import ROOT


@pytest.mark.campaign
@pytest.mark.timeout(900)
def test_the_demo_shows_what_the_readme_says():
    rows = re.findall(
        r"^\| (.*) \| (kept|removed) \| (kept|removed) \|$", (ROOT / "README.md").read_text(), re.MULTILINE
    )
    command = [sys.executable, "-m", "tests.guest.recovery.demo"]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True)
    assert rows
    for card, *results in rows:
        assert re.findall(rf"{card} +(\w+)", output.stdout) == results
