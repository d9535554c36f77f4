"""Fixtures that boot one guest per test module, with the slots and cards that the module defines."""

import os
from collections.abc import Iterator
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode
from tests.conftest import NatsServer

from .guest import Guest, boot_guest
from .holdfast import Holdfast, run_holdfast
from .kernels import Kernel
from .packages import UnavailableError
from .recovery.bed import RecoveryBed, boot_recovery_bed
from .storage.bed import boot_storage_bed, build_image

# Two slots, the first with a card. A module defines its own DEVICES to get others.
SLOTS: Final = (
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "e1000e,bus=slot1,id=slot1-card,romfile=",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2",
)


@pytest.fixture(scope="session")
def kernel() -> Kernel:
    """The kernel under test: GUEST_KERNEL, or that of Debian 12."""
    try:
        return Kernel(os.environ.get("GUEST_KERNEL", "6.1"))
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="module")
def guest(request: pytest.FixtureRequest, kernel: Kernel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guest]:
    """A booted guest."""
    directory = tmp_path_factory.mktemp("guest")
    devices, parameters = getattr(request.module, "DEVICES", SLOTS), getattr(request.module, "PARAMETERS", "")
    force_native = getattr(request.module, "FORCE_NATIVE", True)
    try:
        with boot_guest(kernel, directory, devices, parameters, force_native=force_native) as guest:
            yield guest
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="module")
def bed(kernel: Kernel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecoveryBed]:
    """A guest with cards in use, whose ports can fail."""
    try:
        with boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed")) as booted:
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="module")
def holdfast(
    request: pytest.FixtureRequest, guest: Guest, nats_server: NatsServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Holdfast]:
    """Holdfast running on the guest, with the module's MODE and SETTINGS."""
    mode: Mode = request.module.MODE
    name = request.module.__name__.rpartition(".")[2].replace("_", "-")
    own: tuple[str, ...] = getattr(request.module, "OWN", ())
    settings: dict[str, str] = getattr(request.module, "SETTINGS", {})
    with run_holdfast(guest, nats_server, mode, name, tmp_path_factory.mktemp("holdfast"), own, settings) as holdfast:
        yield holdfast


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    try:
        return build_image(tmp_path_factory.mktemp("image"))
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="class")
def system(request, kernel, image, tmp_path_factory):
    with boot_storage_bed(kernel, tmp_path_factory.mktemp("guest"), image, **request.cls.OPTIONS) as bed:
        bed.protect("holdfast@fabric holdfast@hotplug")
        yield bed
