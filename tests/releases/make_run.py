"""Capture the files that a release keeps in /run. It needs that release's fixtures, so copy it to a checkout of it:

    OUTPUT=run PYTHONPATH=. pytest -m '' tests/releases/make_run.py
    tar -cJf PATH/run/RELEASE.tar.xz -C run holdfast holdfast-check

The driver of one card has been restarted and has failed again, that of another is unknown, and a recovery is running.
`check` has a lost card, an acknowledgement and a sample of the error counters.
"""

import asyncio
import os
import shutil
from pathlib import Path

from holdfast.services.fabric.linux.protect.watchdog_control import WatchdogController
from holdfast.services.kernel.drivers import SysfsDriverBinder, UnboundDriver
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import DriverCall, DriverReply, DriverResult, DriverStep, Vote
from tests.simulated import simulated
from tests.unit.console.audit.audit_images import DRIVE, drive
from tests.unit.console.check.check_runner import BOOT, check, check_with_log
from tests.unit.console.check.conftest import host, tree  # noqa: F401 - fixtures
from tests.unit.kernel.conftest import rig, stopped_rig  # noqa: F401 - fixtures
from tests.unit.kernel.rig import CARD, CONTAINED, OTHER_CARD, OTHER_PORT, PORT, recover


def save(directory, name):
    (target := Path(os.environ["OUTPUT"], name)).mkdir(parents=True)
    for file in directory.glob("*.json"):
        shutil.copy(file, target)


class TestServices:
    pytestmark = simulated()

    async def test_capture(self, rig, monkeypatch):  # noqa: F811
        async def restart_driver(*_):
            return DriverResult(vote=Vote.RECOVERED, driver="nvme")

        monkeypatch.setattr(SysfsDriverBinder, "handle_call", restart_driver)
        monkeypatch.setattr(WatchdogController, "_start_process", lambda _: None)
        run_dir, call = rig.settings.run_dir, DriverCall(function=CARD, step=DriverStep.RESET)
        rig.bind(OTHER_CARD)
        await recover(rig)
        await rig.bus.request(subjects.driver("lab", CARD), call, DriverReply, timeout_s=5.0)
        await recover(rig)
        rig.is_recovering = False  # so this one ends without a result
        rig.log(CONTAINED.replace("0x0100", "0x0200"), function=OTHER_PORT)
        await asyncio.sleep(120)
        rig.is_recovering = True
        rig.log(CONTAINED)
        await asyncio.sleep(0.1)
        unbound = UnboundDriver("mlx5_core", ("vfio-pci", ""), 7, True, True, "0000:02", "mlx5_core", True)
        SysfsDriverBinder(Mode.GUARD, run_dir, 1.0)._store_unbound_record(OTHER_CARD, unbound)
        WatchdogController(run_dir, rig.root).arm((PORT, OTHER_PORT), 5.0, {CARD: {0: 0xA808144D}})
        save(run_dir, "holdfast")


def test_capture_check(host, tree):  # noqa: F811
    Path(tree(drive()), str(DRIVE), "aer_dev_correctable").write_text("RxErr 3\nTOTAL_ERR_COR 3\n")
    assert check_with_log(host, f"{BOOT}[  500.000000] NVRM: GPU {DRIVE}: GPU has fallen off the bus.\n") == 1
    assert check("--acknowledge", str(DRIVE))[0] == 0
    save(host / "run", "holdfast-check")
