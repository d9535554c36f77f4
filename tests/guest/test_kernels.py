"""Selecting kernel packages and building modules. No test here boots a guest."""

from pathlib import Path

import pytest

from .kernels import BuildError, Kernel, select_packages
from .links import MODULES
from .packages import UnavailableError


def packages(release: str, *kinds: str) -> list[str]:
    return [f"linux-{kind}-{release}-amd64" for kind in kinds]


def build_or_skip(version: str, source: Path) -> Path:
    try:
        return Kernel(version).build(source)
    except UnavailableError as missing:
        pytest.skip(str(missing))


def test_unsigned_image_is_used_until_the_newest_release_is_signed() -> None:
    older = packages("7.3.4+deb13", "image", "binary", "binary-unsigned", "modules")
    newer = packages("7.3.10+deb13", "binary-unsigned", "modules")
    assert select_packages("7.3", older + newer) == ("7.3.10+deb13", newer)


def test_signed_image_is_preferred() -> None:
    names = packages("7.3.4+deb13", "image", "binary", "binary-unsigned", "modules")
    assert select_packages("7.3", names)[1] == packages("7.3.4+deb13", "binary", "modules")


def test_release_without_an_image_is_skipped() -> None:
    names = packages("7.3.4+deb13", "binary", "modules") + packages("7.3.8+deb13", "modules")
    assert select_packages("7.3", names)[0] == "7.3.4+deb13"


def test_older_kernels_come_in_one_package() -> None:
    names = [*packages("6.1.0-9", "image"), *packages("6.1.0-50", "image"), "linux-image-6.1.0-51-cloud-amd64"]
    assert select_packages("6.1", names) == ("6.1.0-50", packages("6.1.0-50", "image"))


def test_version_without_packages_is_missing() -> None:
    with pytest.raises(UnavailableError, match=r"no Linux 6\.1"):
        select_packages("6.1", packages("6.18.5+deb13", "image"))


@pytest.mark.long_guest
@pytest.mark.timeout(900)
@pytest.mark.parametrize("version", ["5.10", "6.1", "6.12", "7.3"])
def test_modules_build(version: str) -> None:
    built = build_or_skip(version, MODULES)
    assert {file.stem for file in built.glob("*.ko")} == {file.stem for file in MODULES.glob("*.c")}


@pytest.mark.long_guest
@pytest.mark.timeout(900)
def test_compile_error_fails_instead_of_skipping(tmp_path: Path) -> None:
    (tmp_path / "Makefile").write_text("obj-m := broken.o\n")
    (tmp_path / "broken.c").write_text("#error broken on purpose\n")
    assert not issubclass(BuildError, UnavailableError)
    with pytest.raises(BuildError, match="broken on purpose"):
        build_or_skip("6.1", tmp_path)
