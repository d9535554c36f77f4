"""A function that the kernel has enumerated again never keeps a lease from ending (P2, P12)."""

import pytest
from msgspec.structs import replace

from holdfast.shared.decisions.effects import run_with_effects
from holdfast.shared.pcie import StaleDevice
from holdfast.shared.protocol.config_access import RunOperations
from holdfast.shared.protocol.fabric import KERNEL_VERBS, PortService, Verb
from holdfast.shared.recovery import hold_down_again, verify_and_unmask
from tests.unit.fabric.fake_hardware import DOWN, NESTED

from .scripted_hardware import ScriptedHardware

pytestmark = pytest.mark.virtual_time


async def run_fenced(hardware, logic, stale):
    """Return the operations on the kernel."""
    on_kernel = []

    async def execute(effect):
        operations = effect.operations if isinstance(effect, RunOperations) else ()
        if any(item.function == stale and item.verb is not Verb.READ for item in operations):
            raise StaleDevice(stale)
        on_kernel.extend((item.verb, item.function) for item in operations if item.verb in KERNEL_VERBS)
        if operations:
            return tuple(0 if item.verb in KERNEL_VERBS else hardware._access(item) for item in operations)
        return hardware.handle_effect(effect)

    await run_with_effects(logic, execute)
    return on_kernel


async def test_pciehp_is_bound_although_a_silent_function_may_not_be_removed():
    hardware = ScriptedHardware()
    hardware.unreachable.add(NESTED)
    lease = hardware.lease()
    lease = replace(lease, slots=tuple(replace(slot, services=PortService.HOTPLUG) for slot in lease.slots))
    closing = verify_and_unmask(lease, hardware.topology, stale={NESTED})
    assert (Verb.BIND_AND_COMPARE, DOWN) in await run_fenced(hardware, closing, NESTED)


async def test_a_new_port_in_the_place_of_a_quarantined_one_is_left_for_later():
    hardware = ScriptedHardware()
    await run_fenced(hardware, hold_down_again(hardware.topology.get(DOWN)), DOWN)
    assert not hardware.writes
