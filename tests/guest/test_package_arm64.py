"""The arm64 package runs in mode protect on an arm64 kernel. This machine must run Debian 12."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from .debian import build_packages

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(1800)]


@pytest.mark.skipif(
    not all(map(shutil.which, ("qemu-system-aarch64", "cpio"))), reason="needs qemu-system-arm and cpio"
)
def test_a_slot_is_protected_and_its_drive_can_be_reset_and_held(tmp_path):
    (package,) = build_packages(tmp_path, "--format=deb", "--architecture=arm64")
    command = ("sh", Path(__file__).with_name("arm64.sh"), package)
    console = subprocess.check_output(command, cwd=tmp_path, stdin=subprocess.DEVNULL, text=True, timeout=1500)
    for pattern in ("aarch64", "pcie_do_recovery", r"ok +protected", "reset exits with 0", "hold exits with 0"):
        assert re.search(pattern, console), console
    assert 0 < int(re.search(r"VmLck:\s+(\d+)", console)[1]) < 40_000
