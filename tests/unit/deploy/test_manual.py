"""The man pages and the shell completion that deploy/manual.py generates agree with the CLI."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from holdfast.services.console.app import COMMANDS, DEVELOPMENT_COMMANDS

pytestmark = pytest.mark.system

PROGRAM: Final = Path(__file__).parents[3] / "deploy/manual.py"


@pytest.fixture(scope="module")
def share(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("share")
    subprocess.run([sys.executable, str(PROGRAM), str(directory)], check=True)
    return directory


def render_page(page: Path) -> str:
    """Render a man page and join its lines."""
    if shutil.which("man") is None:
        pytest.skip("needs man")
    completed = subprocess.run(["man", "--warnings", "-l", str(page)], capture_output=True, text=True, check=True)
    assert "warning: macro" not in completed.stderr
    return " ".join(completed.stdout.split())


def test_every_command_has_a_page(share: Path) -> None:
    pages = {page.name for page in (share / "man/man1").iterdir()}
    assert {f"holdfast-{name.replace(' ', '-')}.1" for name in COMMANDS if name not in DEVELOPMENT_COMMANDS} < pages


def test_man_page_matches_the_help(share: Path) -> None:
    page = render_page(share / "man/man1/holdfast-reset.1")
    assert "holdfast reset [OPTIONS] DEVICE" in page
    assert "--dry-run List the affected functions and drivers; do not reset." in page
    assert "EXAMPLES # Show the functions" in page
    assert "6 device replaced" in page


def test_bash_completes_commands_and_their_options(share: Path) -> None:
    bash = shutil.which("bash")
    assert bash is not None
    script = f"""
        PATH={Path(sys.executable).parent}:$PATH
        . {share}/bash-completion/completions/holdfast
        COMP_WORDS=(holdfast reset --dry) COMP_CWORD=2
        _holdfast_completion holdfast
        echo "${{COMPREPLY[@]}}"
    """
    assert subprocess.run([bash, "-c", script], capture_output=True, text=True, check=True).stdout == "--dry-run\n"
