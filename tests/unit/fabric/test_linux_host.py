"""Test the host information on Linux: boot ID, error ownership, reset methods and kernel lockdown."""

from pathlib import Path

import pytest

from holdfast.services.fabric.hardware.interface import ConfigWrite, HostInfo, ResetMechanisms
from holdfast.services.fabric.linux import linux_hardware
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Mode

from .fake_hardware import ROOT, UP, make_config_space
from .linux_tree import AER, PCIEHP, LinuxTree, make_guard_hardware, populate

KINDS = reg.DeviceType
SECOND = Address.parse("0000:01:00.1")


async def test_host_reports_boot_id_and_firmware_first(tree: LinuxTree) -> None:
    populate(tree)
    hardware = make_guard_hardware(tree)
    assert await hardware.read_host_info() == HostInfo(
        firmware_first=False, boot_id="5ca63771", mode=Mode.GUARD, owned_ports=()
    )
    (tree.directory(ROOT) / "aer_rootport_total_err_fatal").write_text("0")
    assert (await hardware.read_host_info()).firmware_first, (
        "a root port that reports errors, and the kernel has not been granted them"
    )
    tree.add_service(ROOT, AER, bound=False)
    assert not (await make_guard_hardware(tree).read_host_info()).firmware_first


@pytest.mark.parametrize("parameter", ["pci=realloc,noaer", "pcie_ports=compat"])
async def test_firmware_first_follows_hest_if_a_kernel_parameter_disables_aer(tree: LinuxTree, parameter: str) -> None:
    populate(tree)
    (tree.directory(ROOT) / "aer_rootport_total_err_fatal").write_text("0")
    tree.file("proc/cmdline", f"quiet {parameter} ro\n")
    assert not (await make_guard_hardware(tree).read_host_info()).firmware_first, "its table names no source of errors"
    tree.file("sys/firmware/acpi/tables/HEST")
    host = await make_guard_hardware(tree).read_host_info()
    assert host.firmware_first
    assert host.blocking_parameter == parameter.replace("realloc,", "")


@pytest.mark.parametrize(
    ("of_the_host", "is_firmware_first"), [("acpi/tables/HEST", True), ("acpi/tables/DSDT", False), (None, True)]
)
async def test_hest_is_found_from_a_container(
    tree: LinuxTree, of_the_host: str | None, is_firmware_first: bool
) -> None:
    populate(tree)
    (tree.directory(ROOT) / "aer_rootport_total_err_fatal").write_text("0")
    tree.file("proc/cmdline", "ro pcie_aspm=off\n")
    (tree.root / "sys/firmware").mkdir()
    if of_the_host:
        tree.file(f"proc/1/root/sys/firmware/{of_the_host}")
    assert (await make_guard_hardware(tree).read_host_info()).firmware_first == is_firmware_first


async def test_function_without_the_bus_reset_method_is_reported(tree: LinuxTree) -> None:
    populate(tree)
    tree.add_service(ROOT, PCIEHP)
    pending: dict[Address, tuple[ResetMechanisms, ...]] = {}
    hardware = LinuxHardware(Mode.GUARD, lambda: False, tree.root, disabled_resets=pending)
    methods, pciehp = tree.directory(UP) / "reset_method", tree.directory(ROOT) / f"{ROOT}:{PCIEHP}/driver"

    async def no_bus_reset() -> tuple[Address, ...]:
        hardware._bus_resets.invalidate()
        return (await hardware.read_host_info()).no_bus_reset

    assert await no_bus_reset() == (), "a kernel that does not say how it resets"
    for text, expected in (("flr bus", ()), ("flr", (UP,))):
        methods.write_text(text)
        assert await no_bus_reset() == expected, text
    pending[ROOT] = (ResetMechanisms(UP, "flr"),)
    methods.write_text("bus")
    assert await no_bus_reset() == (UP,), "what is there now says nothing while the slot changes hands"
    del pending[ROOT]
    assert await no_bus_reset() == ()
    pciehp.unlink()
    methods.write_text("flr")
    assert await no_bus_reset() == (), "without pciehp there may be no way by the bus"
    tree.bind(pciehp.parent, "pciehp")
    methods.unlink()
    (tree.directory(UP) / "reset").unlink()
    assert await no_bus_reset() == (UP,), "it has no way to reset it"
    (tree.directory(UP) / "secondary_bus_number").write_text("2\n")
    assert await no_bus_reset() == (), "a bridge"


async def test_functions_that_share_a_bus_are_not_reported_as_no_bus_reset(tree: LinuxTree) -> None:
    populate(tree)
    tree.add(SECOND, make_config_space(KINDS.ENDPOINT).to_bytes(), above=ROOT)
    for function in (UP, SECOND):
        (tree.directory(function) / "reset_method").write_text("flr\n")
    assert (await make_guard_hardware(tree).read_host_info()).no_bus_reset == ()


async def test_lockdown_is_reported_even_if_enabled_after_the_start(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    hardware = make_guard_hardware(tree)
    assert not (await hardware.read_host_info()).locked_down

    def rejecting_write(file: Path, offset: int, data: bytes, _opened: Path | None) -> None:
        raise PermissionError(f"{file} {offset} {data!r}")

    monkeypatch.setattr(linux_hardware, "write_config", rejecting_write)
    await hardware.write(ConfigWrite(UP, 4, b"\0\0"))
    assert (await hardware.read_host_info()).locked_down
    tree.file("sys/kernel/security/lockdown", "none [integrity] confidentiality\n")
    assert (await make_guard_hardware(tree).read_host_info()).locked_down
