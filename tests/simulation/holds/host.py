"""A simulated host with a kernel and one shape of card, on which a coroutine takes the place of a hold's tool."""

import argparse
import asyncio
import contextlib
import io
from typing import Final, NamedTuple

from holdfast.services.console.commands.hold.command import _release_hold
from holdfast.services.console.outcome import make_step_printer
from holdfast.services.laboratory.stack import simulated_stack
from holdfast.shared.client._hold_terms import parse_hold_terms
from holdfast.shared.client._holds import HoldClient
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from tests.simulation.escalation.rig import Rig, Seat

_START_S: Final = 5
_SETTLE_S: Final = 90  # longer than HOLDFAST_READY_S
_DPC_TRIGGERS: Final = r.DpcControl.TRIGGER_ON_FATAL | r.DpcControl.TRIGGER_ON_NONFATAL
_INTERRUPTS: Final = r.MASKED_SLOT_ENABLES | r.SlotControl.HOTPLUG_INTERRUPT_ENABLE

_HOLD_PARSER: Final = argparse.ArgumentParser()
_HOLD_PARSER.add_argument("devices", nargs="+")
_HOLD_PARSER.add_argument("--drivers")
_HOLD_PARSER.add_argument("--override", default=())
_HOLD_PARSER.add_argument("--accept", default=())


class HoldResult(NamedTuple):
    exit_code: int
    output: str


class Host(Rig):
    """A running host. `originals` has the kernel's devices from before the test."""

    def remember_state(self):
        self.devices = self.kernel.devices
        self.originals = dict(self.devices.by_address)
        self._settings = self.read_port_settings()

    def device(self, address):
        return self.devices.by_address.get(Address.parse(address))

    def read_port_settings(self):
        """Return, for each port, the bits that a lease may mask."""
        settings = {}
        for port in (item for item in self.host.machine.board.iter_functions() if item.spec.is_port):
            settings[str(port.address)] = (
                port.caps.aer and port.get_register(r.UNCORRECTABLE_MASK) & r.Uncorrectable.SURPRISE_DOWN,
                port.caps.dpc and port.get_register(r.DPC_CONTROL) & _DPC_TRIGGERS,
                port.spec.slot and port.get_register(r.SLOT_CONTROL) & _INTERRUPTS,
            )
        return settings

    async def run(self, *arguments):
        """Run a `holdfast` command."""
        code, output, errors = await self.stack.run_cli(*arguments)
        return HoldResult(code, " ".join((output + errors).split()))

    async def hold(self, arguments, tool):
        """Do what `holdfast hold ARGUMENTS -- TOOL` does."""
        terms = vars(_HOLD_PARSER.parse_args(arguments))
        devices, session, output = terms.pop("devices"), self.connect(), io.StringIO()
        session.on_warning = lambda warning: output.write(f"warning: {warning}\n")
        streams = simulated_stack._command_streams.set({"stdout": output, "stderr": output})
        try:
            async with make_step_printer(session, quiet=False) as steps:
                client = HoldClient(session, steps)
                await client.begin(devices, parse_hold_terms(terms))
                heartbeats = asyncio.create_task(client.send_until_refused())
                await tool()
                heartbeats.cancel()
                await asyncio.gather(heartbeats, return_exceptions=True)
                code = await _release_hold(session, client, 0, as_json=False, verbose=False)
        finally:
            simulated_stack._command_streams.reset(streams)
        return HoldResult(code, " ".join(output.getvalue().split()))

    async def drop_link(self, port, for_s=3):
        """Let a card restart by itself."""
        self.inject("link_down", port, for_s=for_s)
        await asyncio.sleep(for_s + 2)

    def list_readded(self):
        """Return the endpoints that the kernel has removed since the start."""
        endpoints = (device for device in self.originals.values() if not device.function.spec.is_bridge)
        return {str(device.address) for device in endpoints if not self.devices.is_registered(device)}

    async def assert_all_is_well(self):
        """Assert that every function works, and that every port is set as before."""
        await asyncio.sleep(_SETTLE_S)
        for address, original in self.originals.items():
            device = self.devices.by_address.get(address)
            assert device is not None, f"{address} is gone"
            assert self.devices.function_responds(address)
            assert not self.devices.has_lost_bars(device), address
            assert not device.has_missed_reset, address
            assert bool(device.driver) == (original.function.spec.driver is not None) or device.function.spec.is_bridge
        assert self.read_port_settings() == self._settings
        assert not await self.list_problems()
        await self.assert_nothing_is_masked()


@contextlib.asynccontextmanager
async def start_host(shape, mode, **options):
    """Start a host with the default settings and a current kernel, unless `options` say otherwise."""
    options = {"protects_drives": False, "ignores_own_resets": True} | options
    host = Host(Seat(shape.topology, shape.slot), mode, **options)
    async with host.bench:
        await asyncio.sleep(_START_S)
        host.remember_state()
        yield host
