"""Copies of the repository, as a user has them: this one, or an earlier release."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[2]
_FILES: Final = (".dockerignore", "LICENSE", "README.md", "constraints.txt", "pyproject.toml")
_DIRECTORIES: Final = ("holdfast", "services", "shared")


def copy_checkout(folder: Path) -> None:
    """Put this release into the folder. Like `git pull`, it replaces every file but the keys and .env."""
    for name in _FILES:
        shutil.copy(ROOT / name, folder)
    for name in _DIRECTORIES:
        shutil.rmtree(folder / name, ignore_errors=True)
        shutil.copytree(ROOT / name, folder / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for file in folder.glob("deploy/**/*"):
        if file.is_file() and file.name != ".env" and file.parent.name != "keys":
            file.unlink()
    ignored = shutil.ignore_patterns("keys", ".env")
    shutil.copytree(ROOT / "deploy", folder / "deploy", ignore=ignored, dirs_exist_ok=True)


def extract_release(commit: str, folder: Path) -> None:
    """Put a release into the folder, with the command that the wrapper of 0.4.0 would install to create its keys."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True, check=False)
    if archive.returncode != 0:
        pytest.skip(f"there is no {commit} here; `git fetch --unshallow` gets the whole history")
    for name in _DIRECTORIES:
        shutil.rmtree(folder / name, ignore_errors=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    (command := folder / ".venv/bin/holdfast").parent.mkdir(parents=True, exist_ok=True)
    command.write_text(
        f'#!/bin/sh\nPYTHONPATH={folder} exec {shlex.quote(sys.executable)} -m holdfast.services.console "$@"\n'
    )
    command.chmod(0o755)
