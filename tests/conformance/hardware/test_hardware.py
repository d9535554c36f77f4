"""The contract between the fabric and its hardware (services/fabric/hardware/interface.py)."""

from collections.abc import Callable

from holdfast.services.fabric.hardware.interface import ConfigWrite
from holdfast.services.fabric.hardware.no_kernel import NoKernel
from holdfast.services.fabric.ledger.discovery import classify_by_response
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import PortService

from .testbeds import HardwareCheck, HardwareUnderTest, until

ABSENT = Address.parse("fe:1f.7")
ONES = b"\xff"
SIZE = reg.CONFIG_SPACE_SIZE


def on_all_hardware(check: HardwareCheck) -> Callable[[Callable[[HardwareCheck], None]], None]:
    """Turn a check into a test that runs on every kind of hardware."""

    def test(run_on_hardware: Callable[[HardwareCheck], None]) -> None:
        run_on_hardware(check)

    test.__doc__ = check.__doc__
    return test


@on_all_hardware
async def test_every_enumerated_function_can_be_described(bed: HardwareUnderTest) -> None:
    addresses = await bed.hardware.enumerate()
    assert addresses
    enumeration = classify_by_response({address: await bed.read(address, 0, SIZE) for address in addresses})
    assert {item.function.address for item in enumeration.snapshots} | enumeration.not_ready_functions == set(addresses)


@on_all_hardware
async def test_a_register_reads_as_it_does_in_the_whole_image(bed: HardwareUnderTest) -> None:
    for address in await bed.hardware.enumerate():
        image = await bed.read(address, 0, SIZE)
        assert len(image) == SIZE
        for register in (reg.VENDOR_ID, reg.REVISION_AND_CLASS, reg.HEADER_TYPE):
            at = slice(register.offset, register.offset + register.width)
            assert await bed.read(address, register.offset, register.width) == image[at]


@on_all_hardware
async def test_p9_absent_function_reads_all_ones_and_drops_writes(bed: HardwareUnderTest) -> None:
    for offset, length in ((0, 2), (4, 4), (0x100, 4), (0, SIZE)):
        assert await bed.read(ABSENT, offset, length) == ONES * length
    await bed.hardware.write(ConfigWrite(ABSENT, reg.COMMAND.offset, b"\0\0"))


@on_all_hardware
async def test_written_value_is_read_back(bed: HardwareUnderTest) -> None:
    _, card = bed.writable_slot()
    line = reg.CACHE_LINE_SIZE  # has no effect in PCIe (§7.5.1.1.7)
    before = await bed.read(card, line.offset, line.width)
    for value in (b"\x5a", before):
        await bed.hardware.write(ConfigWrite(card, line.offset, value))
        assert await bed.read(card, line.offset, line.width) == value


@on_all_hardware
async def test_p9_pulled_card_reads_all_ones_until_it_is_reseated(bed: HardwareUnderTest) -> None:
    port, card = bed.writable_slot()
    before = await bed.read(card, 0, 4)

    async def is_gone() -> bool:
        return await bed.read(card, 0, SIZE) == ONES * SIZE

    async def is_back() -> bool:
        return await bed.read(card, 0, 4) == before

    bed.pull()
    await until(is_gone)
    assert await bed.read(port, 0, 2) != ONES * 2
    bed.seat()
    await until(is_back)


@on_all_hardware
async def test_host_description_is_stable_within_a_boot(bed: HardwareUnderTest) -> None:
    host = await bed.hardware.read_host_info()
    assert host is not None
    assert host.boot_id
    assert host == await bed.hardware.read_host_info()


@on_all_hardware
async def test_port_service_driver_can_be_unbound_and_rebound(bed: HardwareUnderTest) -> None:
    """The simulator has no kernel, so this checks only Linux hosts."""
    kernel = bed.hardware.kernel
    if isinstance(kernel, NoKernel):
        return
    assert not await kernel.bound_services(ABSENT) | await kernel.unbound_services(ABSENT)
    port, _ = bed.writable_slot()
    before = await kernel.bound_services(port)
    assert PortService.HOTPLUG in before
    await kernel.unbind_services(port, PortService.HOTPLUG)
    assert PortService.HOTPLUG in await kernel.unbound_services(port)
    await kernel.bind_services(port, PortService.HOTPLUG)
    assert await kernel.bound_services(port) == before
