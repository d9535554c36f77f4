"""Shell completion."""

import os
import subprocess
import sys
from pathlib import Path

from click.testing import CliRunner

from holdfast.services.console.app import app


def test_installed_bash_script_completes_commands_options_and_choices(tmp_path):
    (tmp_path / ".bashrc").write_text("alias ll=ls")
    script = """
        holdfast --install-completion >&2; holdfast --install-completion >&2; source ~/.bashrc
        try() {
            COMPREPLY=(); COMP_WORDS=(holdfast "$@"); COMP_CWORD=$#
            _holdfast_completion holdfast; echo "${COMPREPLY[@]}"
        }
        try quar; try hold --dr; try reset 3b:00.0 --method fl; try check --log /et
    """
    environment = {**os.environ, "HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    result = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, check=True)
    assert result.stdout.splitlines() == ["quarantine", "--drivers --dry-run", "flr", ""]
    startup = (tmp_path / ".bashrc").read_text()
    assert startup.startswith("alias ll=ls\n")
    assert startup.count("source ") == 1


def test_the_tool_of_a_hold_is_completed_as_a_file_name():
    request = {"_HOLDFAST_COMPLETE": "bash_complete", "COMP_WORDS": "holdfast hold slot:1 -- ./fla", "COMP_CWORD": "4"}
    assert CliRunner().invoke(app, env=request, prog_name="holdfast").stdout == "file,./fla\n"
