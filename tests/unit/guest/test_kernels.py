"""Select the packages of a guest's kernel."""

import pytest

from tests.guest.kernels import select_packages
from tests.guest.packages import UnavailableError


def packages(release: str, *kinds: str) -> list[str]:
    return [f"linux-{kind}-{release}-amd64" for kind in kinds]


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
