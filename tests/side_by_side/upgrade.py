"""Install an earlier release, whose services a test then upgrades."""

from pathlib import Path

import pytest

from tests.integration.wheels import INSTALL_S, ROOT, install, require_registry, run, run_checked


def install_release(release: str, folder: Path) -> Path:
    """Install a release from git into its own environment, with its pinned libraries, and return its Python."""
    require_registry(folder)
    tree, archive = folder / "tree", folder / "tree.tar"
    packed = run("git", "-C", ROOT, "archive", "--output", archive, release, cwd=folder, timeout_s=INSTALL_S)
    if packed.returncode != 0:
        pytest.skip(f"there is no {release} here; `git fetch --unshallow` gets the whole history: {packed.stderr}")
    tree.mkdir()
    run_checked("tar", "-xf", archive, "-C", tree, cwd=folder)
    return install(str(tree), folder, "--constraint", tree / "constraints.txt", "--editable") / "python"
