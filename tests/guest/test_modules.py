"""The test modules compile for each kernel that a guest may run."""

from pathlib import Path

import pytest

from .kernels import BuildError, Kernel
from .links import MODULES
from .packages import UnavailableError


def build_or_skip(version: str, source: Path) -> Path:
    try:
        return Kernel(version).build(source)
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("version", ["5.10", "6.1", "6.12", "7.3"])
def test_modules_build(version: str) -> None:
    built = build_or_skip(version, MODULES)
    assert {file.stem for file in built.glob("*.ko")} == {file.stem for file in MODULES.glob("*.c")}


@pytest.mark.timeout(900)
def test_compile_error_fails_instead_of_skipping(tmp_path: Path) -> None:
    (tmp_path / "Makefile").write_text("obj-m := broken.o\n")
    (tmp_path / "broken.c").write_text("#error broken on purpose\n")
    assert not issubclass(BuildError, UnavailableError)
    with pytest.raises(BuildError, match="broken on purpose"):
        build_or_skip("6.1", tmp_path)
