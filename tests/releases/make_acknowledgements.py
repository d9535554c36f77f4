"""Have a release acknowledge each kind of finding. It needs that release's fixtures, so copy it to a checkout of it:

    OUTPUT=PATH/acknowledgements/RELEASE.json.xz PYTHONPATH=. pytest -m '' tests/releases/make_acknowledgements.py

In 0.6.0, the fixtures are in `tests.unit.console.audit`.
"""

import json
import lzma
import os
import shutil
from pathlib import Path

from holdfast.shared.kernel_log import split_timestamp
from tests.unit.console.check.check_runner import BOOT, check
from tests.unit.console.check.conftest import host, tree  # noqa: F401 - fixtures
from tests.unit.diagnosis.logged_cases import CASES

GPU_LOST_IN_A_RECOVERY = """\
pcieport 0000:00:01.0: AER: Uncorrected (Non-Fatal) error received: 0000:01:00.0
NVRM: Xid (PCI:0000:01:00): 79, pid=0, GPU has fallen off the bus.
nvidia 0000:01:00.0: AER: can't recover (no error_detected callback)
pcieport 0000:00:01.0: AER: device recovery failed
"""


def set_up(directory, log, files):
    shutil.rmtree(directory / "run", ignore_errors=True)
    (directory / "run").mkdir()
    (directory / "dmesg.txt").write_text(log)
    for name, text in files.items():
        (directory / "run" / name).write_text(text)


def list_losses():
    findings = json.loads(check("--json")[1])["findings"]
    return {item["function"] for item in findings if item["check"] == "lost" and item["severity"] != "note"}


def test_capture(host):  # noqa: F811
    captures = {}
    for name, text in ({name: case.log for name, case in CASES.items()} | {"gpu": GPU_LOST_IN_A_RECOVERY}).items():
        lines = (
            f"[{500 + number / 10:12.6f}] {split_timestamp(line).body}\n"
            for number, line in enumerate(text.splitlines())
        )
        set_up(host, log := BOOT + "".join(lines), {})
        if functions := [function for function in sorted(list_losses()) if check("--acknowledge", function)[0] == 0]:
            files = {file.name: file.read_text() for file in host.glob("run/*.json")}
            captures[name] = {"log": log, "files": files, "functions": functions}
    Path(os.environ["OUTPUT"]).write_bytes(lzma.compress(json.dumps(captures).encode()))
