"""Print and install Click's script for shell completion."""

import os
import subprocess
from pathlib import Path
from typing import Final

import click
import shellingham
from click.shell_completion import get_completion_class

from holdfast.shared.base.errors import UsageError
from holdfast.shared.terminal.output import print_line

# Shell: the script's path, the startup file, and the line that makes the shell load the script. Paths are below $HOME.
_INSTALL_LOCATION_BY_SHELL: Final = {
    "bash": (".bash_completions/holdfast.sh", ".bashrc", "source '{script}'"),
    "zsh": (".zfunc/_holdfast", ".zshrc", "fpath+=~/.zfunc; autoload -Uz compinit; compinit"),
    "fish": (".config/fish/completions/holdfast.fish", None, ""),
}


def build_script(root: click.Command, shell: str) -> str:
    """Return the script for a shell. Raises UsageError."""
    completion = get_completion_class("powershell" if shell == "pwsh" else shell)
    if completion is None:
        raise UsageError(f"no completion for the shell {shell!r}; supported: {', '.join(_INSTALL_LOCATION_BY_SHELL)}")
    return completion(root, {}, "holdfast", "_HOLDFAST_COMPLETE").source()


def show_completion(root: click.Command) -> None:
    """Print the script for the shell that runs this command."""
    click.echo(build_script(root, _detect_shell()), nl=False)


def install_completion(root: click.Command) -> None:
    """Install the script for the shell that runs this command. Raises UsageError if a file cannot be written."""
    shell = _detect_shell()
    script = build_script(root, shell)
    try:
        if shell in _INSTALL_LOCATION_BY_SHELL:
            script_name, startup_name, line = _INSTALL_LOCATION_BY_SHELL[shell]
            path = Path.home() / script_name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(script, encoding="utf-8")
            if startup_name is not None:
                _append_line_if_missing(Path.home() / startup_name, line.format(script=path))
        else:
            query = (shell, "-NoProfile", "-Command", "echo", "$profile")
            path = Path(subprocess.check_output(query, text=True).strip())  # noqa: S603 - PowerShell
            _append_line_if_missing(path, script)
    except (OSError, subprocess.CalledProcessError) as error:
        raise UsageError(f"cannot install {shell} completion: {error}; --show-completion prints the script") from error
    print_line(f"{shell} completion installed in {path}; it takes effect in a new terminal")


def _detect_shell() -> str:
    try:
        return str(shellingham.detect_shell()[0])
    except shellingham.ShellDetectionFailure:
        return Path(os.environ.get("SHELL", "")).name


def _append_line_if_missing(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.exists() or os.fsencode(text) not in path.read_bytes():
        with path.open("ab") as file:
            file.write(os.fsencode(f"\n{text}\n"))
