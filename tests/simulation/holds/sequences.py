"""The steps of the vendors' tools on ports and in the kernel, as read from their source. No such tool has run.

Each function names the project and the commit that was read. It asserts where the tool would give up.
"""

import asyncio
from typing import Final

from holdfast.services.laboratory.simulation.kernel.devices import KernelPciDevice, read_saved_config, wait_until
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r

_HOTPLUG_INTERRUPT: Final = int(r.SlotControl.HOTPLUG_INTERRUPT_ENABLE)
_LINK_CHANGE_INTERRUPT: Final = int(r.SlotControl.LINK_STATE_CHANGED_ENABLE)
_SLOT_EVENTS: Final = int(r.SlotStatus.PRESENCE_CHANGED | r.SlotStatus.LINK_STATE_CHANGED)
_LINK_DISABLE: Final = int(r.LinkControl.LINK_DISABLE)
_BUS_RESET: Final = int(r.BridgeControl.SECONDARY_BUS_RESET)
_DPC_AS_PROBED: Final = int(r.DpcControl.TRIGGER_ON_FATAL | r.DpcControl.INTERRUPT_ENABLE)
_DPC_ENABLES: Final = _DPC_AS_PROBED | int(r.DpcControl.TRIGGER_ON_NONFATAL)
_PCIEHP_ENABLES: Final = 0x103B  # the bits of Slot Control that pciehp clears when it is unbound


def _save(devices):
    return {device.address: read_saved_config(device.function) for device in devices}


def _restore(host, saved):
    for address, registers in saved.items():
        for register, value in registers.items():
            host.devices.write_register(address, register, value)


async def _pulse(host, ports, register, bit, for_s):
    for port in ports:
        host.devices.modify_register(port, register, bit, bit)
    await asyncio.sleep(for_s)
    for port in ports:
        host.devices.modify_register(port, register, bit, 0)


def _find_slot_above_switch(host, gpu):
    """Intel's library takes the third bridge above a GPU for its slot."""
    return host.devices.path_to_root(host.device(gpu))[3]


async def reset_by_link_disable(host, *addresses):
    """mlxfwreset with `--sync 0` (mstflint b9d9e844): it disables the link of every half of the NIC."""
    devices, core = host.devices, host.kernel.driver_core
    nics = [host.device(address) for address in addresses]
    ports = [nic.function.parent.address for nic in nics]
    saved = _save(nics)
    for nic in nics:
        await core.unbind(nic)
    await _pulse(host, ports, r.LINK_CONTROL, _LINK_DISABLE, 1.25)
    assert await wait_until(lambda: all(devices.function_responds(nic.address) for nic in nics), 14)
    if not devices.read_register(ports[0], r.SLOT_CONTROL) & _HOTPLUG_INTERRUPT:  # otherwise it relies on pciehp
        _restore(host, saved)
    for address in addresses:
        assert await core.bind(host.device(address), "mlx5_core")


async def reset_by_hot_reset(host, address):
    """mlxfwreset with `--sync 2` (mstflint b9d9e844): the kernel resets the bus above the NIC's own switch."""
    devices, core = host.devices, host.kernel.driver_core
    nic = host.device(address)
    port = devices.path_to_root(nic)[3].address
    await core.unbind(nic)
    assert not any(device.driver for device in devices.devices_below(port) if not device.function.spec.is_bridge)
    saved = _save(devices.devices_below(port))
    core.in_reset |= set(saved)
    async with host.kernel.slots[port].ignoring_link_changes():
        await devices.reset_secondary_bus(port)
        await devices.wait_for_link(port)
    for function, registers in saved.items():
        assert await wait_until(lambda function=function: devices.function_responds(function), 2)
        _restore(host, {function: registers})
    core.in_reset -= set(saved)
    await asyncio.sleep(2)
    assert await core.bind(nic, "mlx5_core")


async def reload_with_rsu(host, address):
    """OPAE's rsu (opae-sdk c52aef5): it starts the reload through the driver, removes the root port, and rescans."""
    devices, fpga = host.devices, host.device(address)
    assert fpga.driver, "rsu finds only an FPGA with a driver"
    root = fpga.function.topmost_function
    port, error_mask = root.address, devices.read_register(root.address, r.UNCORRECTABLE_MASK)
    if not root.caps.dpc:
        devices.write_register(port, r.UNCORRECTABLE_MASK, 0xFFFF_FFFF)
    for device in devices.devices_below(port):
        if device is not fpga:
            await host.kernel.driver_core.unbind(device)
    host.loop.call_later(1.0, lambda: host.inject("link_down", str(port), for_s=5))
    await asyncio.sleep(0.3)
    # The kernel model does not remove or add a root port by itself, so this also does the work of the port's drivers.
    await devices.remove_device(devices.by_address[port], by_holdfast=True)
    devices.modify_register(port, r.SLOT_CONTROL, _PCIEHP_ENABLES, 0)
    if root.caps.dpc:
        devices.modify_register(port, r.DPC_CONTROL, _DPC_ENABLES, 0)
    await asyncio.sleep(10)
    if root.caps.dpc:
        devices.modify_register(port, r.DPC_CONTROL, _DPC_ENABLES, _DPC_AS_PROBED)
    added = KernelPciDevice(root, hot_added=True, inode=7, resources=devices.list_resources(root))
    devices.by_address[port] = added
    devices.messages.send_uevent("add", port)
    await host.kernel.spawn_thread(devices.scan_bus(added))
    devices._on_change(added)
    if not root.caps.dpc:
        devices.write_register(port, r.UNCORRECTABLE_MASK, error_mask)


async def reset_both_fpgas(host, address, other_address):
    """XRT's reset of a U30 (963c58ee): a bus reset of one FPGA drops both links, and the driver restores both."""
    devices = host.devices
    port, other_port = (host.device(item).function.parent.address for item in (address, other_address))
    functions = devices.devices_below(port) + devices.devices_below(other_port)
    saved = _save(functions)
    host.inject("link_down", str(other_port), for_s=3)
    await _pulse(host, [port], r.BRIDGE_CONTROL, _BUS_RESET, 0.1)
    await asyncio.sleep(5)
    assert all(map(devices.is_registered, functions)), "a function was removed under its driver's reset"
    _restore(host, saved)
    for function in functions:
        function.set_up()


async def reset_intel_warm(host, gpu):
    """Level Zero Sysman's warm reset (compute-runtime e37c60bf). It never enables the hotplug interrupt again."""
    devices, port = host.devices, _find_slot_above_switch(host, gpu)
    await devices.remove_device(devices.path_to_root(host.device(gpu))[2], by_holdfast=True)
    await asyncio.sleep(10)
    devices.modify_register(port.address, r.SLOT_CONTROL, _HOTPLUG_INTERRUPT, 0)
    await asyncio.sleep(10)
    await _pulse(host, [port.address], r.BRIDGE_CONTROL, _BUS_RESET, 10)
    await asyncio.sleep(10)
    await devices.scan_bus(port)
    await asyncio.sleep(10)


async def reset_intel_cold(host, gpu):
    """Sysman's cold reset (compute-runtime e37c60bf): it writes to the slot's `power` file, which pciehp provides."""
    slot = host.kernel.slots[_find_slot_above_switch(host, gpu).address]
    assert slot.is_bound, "the slot has no `power` file"
    for on in (False, True):
        await slot.write_power(on=on)
        await asyncio.sleep(0.1)


async def reset_with_gpu_admin_tools(host, address):
    """NVIDIA's gpu-admin-tools (82422cc): a bus reset with the slot's interrupts disabled and then restored."""
    devices, gpu = host.devices, host.device(address)
    port, interrupts = gpu.function.parent.address, _HOTPLUG_INTERRUPT | _LINK_CHANGE_INTERRUPT
    saved, enabled = _save([gpu]), devices.read_register(port, r.SLOT_CONTROL) & interrupts
    devices.modify_register(port, r.SLOT_CONTROL, interrupts, 0)
    await _pulse(host, [port], r.BRIDGE_CONTROL, _BUS_RESET, 0.1)
    await asyncio.sleep(1)
    devices.write_register(port, r.SLOT_STATUS, _SLOT_EVENTS)
    devices.modify_register(port, r.SLOT_CONTROL, interrupts, enabled)
    assert await wait_until(lambda: devices.function_responds(Address.parse(address)), 5)
    _restore(host, saved)
