"""Node.js, for the manual's JavaScript examples and the AsyncAPI parser."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.docs.blocks import ROOT

_OLDEST_VERSION: Final = 26


def require_node() -> None:
    """Skip the test unless `PATH` has npm and a current Node.js. That of Debian is too old."""
    version = subprocess.check_output(["node", "--version"], text=True) if shutil.which("node") else "v0"
    if int(version.removeprefix("v").partition(".")[0]) < _OLDEST_VERSION or not shutil.which("npm"):
        pytest.skip(
            f"needs Node.js {_OLDEST_VERSION} and npm; run `micromamba create -p ~/node -c conda-forge "
            f"nodejs={_OLDEST_VERSION}`, and put ~/node/bin first in PATH"
        )


def run_in(folder: Path, *command: str) -> str:
    """Run a command that must succeed, and return its output."""
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=200, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def install_examples(folder: Path, port: int | str) -> None:
    """Write the manual's programs for a NATS server on `port`, and install their libraries as the manual says."""
    require_node()
    manual = (ROOT / "docs/reference/nats.md").read_text() + (ROOT / "docs/test-your-driver.md").read_text()
    (folder / "package.json").write_text("{}")
    run_in(folder, *re.search("`(npm install .*?)`", manual)[1].split())
    for name, text in zip(("inject", "fetch", "driver"), re.findall(r"(?s)```js\n(.*?)```", manual), strict=True):
        (folder / f"{name}.mjs").write_text(text.replace("4222", str(port)))
