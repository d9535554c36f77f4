"""The guest of this package: the two default slots, two switches, and an IOMMU."""

import pytest

from holdfast.shared.protocol.fabric import Mode
from tests.guest.conftest import SLOTS
from tests.guest.guest import boot_guest
from tests.guest.holdfast import run_holdfast
from tests.guest.packages import UnavailableError
from tests.guest.switches import SWITCHES, set_up_links


@pytest.fixture(scope="package")
def guest(kernel, tmp_path_factory):
    devices = ("intel-iommu", *SLOTS, *SWITCHES)
    try:
        with boot_guest(kernel, tmp_path_factory.mktemp("guest"), devices, "intel_iommu=on iommu=pt") as booted:
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="package")
def links(guest, kernel):
    return set_up_links(guest, kernel)


@pytest.fixture(scope="package")
def holdfast(guest, links, nats_server, tmp_path_factory):
    del links  # the ports must have their final registers before the fabric reads them
    with run_holdfast(guest, nats_server, Mode.GUARD, "test-guard", tmp_path_factory.mktemp("holdfast")) as services:
        yield services
