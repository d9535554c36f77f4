"""The error path of a port and the recommendation, above all on a firmware-first server."""

import msgspec
import pytest

from holdfast.services.fabric.hardware.port_support import make_port_support
from holdfast.services.selftest import progress
from holdfast.services.selftest.advice import describe_benefit, recommend
from holdfast.services.selftest.error_path import Route, find_error_path
from holdfast.services.selftest.machine import parse_osc_grants
from holdfast.services.selftest.plan import Conditions, Step, plan_steps
from holdfast.services.selftest.report import Result, StepResult, answer
from holdfast.services.selftest.state import HostState
from holdfast.shared.handover.protect_risks import RiskKind
from holdfast.shared.handover.slot_choice import Choice, Content, KernelTraits, SlotChoice, SlotTraits, choose_slot
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address, parse_topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import HostSupport, PortService
from tests.unit.console.audit.audit_images import DPC, DRIVE, PORT, drive, port

NATIVE = PortService.AER | PortService.DPC
HARMLESS = (Step.TAKEOVER, Step.KERNEL_RESET)


def server(
    *,
    dpc=True,
    services=PortService.HOTPLUG,
    firmware_first=True,
    edr=True,
    obstacle="",
    content=Content.ADAPTER,
    is_new_kernel=False,
    overrides=(),
    **fields,
):
    """Return the arguments of a decision, for a card in a slot."""
    images = {PORT: port({(reg.DPC_CONTROL, DPC): int(dpc)}).config, DRIVE: drive().config}
    topology = msgspec.structs.replace(parse_topology(images), owned_ports=(), firmware_first=firmware_first)
    fields = {"drivers": {DRIVE: "nvme"}, "reset_methods": {DRIVE: "flr bus"}} | fields
    state = HostState(topology=topology, images=images, services={PORT: services}, **fields)
    chosen = choose_slot(SlotTraits((PORT,), content, dpc, False), KernelTraits(is_new_kernel, True), overrides)
    support = HostSupport(
        ports=(make_port_support(PORT, SlotChoice(Choice.IMPOSSIBLE, obstacle) if obstacle else chosen),)
    )
    return state, topology.get(PORT), Conditions(support=support, kernel_has_edr=edr)


def results(*passed, failed=()):
    by_result = ((Result.PASS, passed), (Result.FAIL, failed))
    return [StepResult(step=step, result=result, details=("why",)) for result, steps in by_result for step in steps]


@pytest.mark.parametrize(
    ("host", "route", "benefit"),
    [
        ({}, Route.EDR, "the firmware must report"),
        ({"edr": None}, Route.EDR, "the firmware must report"),
        ({"edr": False}, Route.NONE, "nothing: this kernel lacks CONFIG_PCIE_EDR"),
        ({"edr": False, "dpc": False}, Route.GHES, "the firmware must report"),
        ({"edr": False, "services": PortService.DPC}, Route.DPC, "through a DPC"),  # pcie_ports=dpc-native
        ({"firmware_first": False, "services": NATIVE}, Route.DPC, "through a DPC"),
        ({"firmware_first": False, "services": NATIVE, "dpc": False}, Route.AER, "own bus resets"),
        ({"dpc": False, "is_new_kernel": True}, Route.GHES, "stays with pciehp: nothing can be gained"),
        ({"content": Content.DRIVE}, Route.EDR, "OVERRIDE). Gain of protection: keeps a drive"),
        ({"firmware_first": False, "dpc": False}, Route.NONE, "nothing: the kernel has no AER driver"),
        ({"obstacle": "acpiphp"}, Route.EDR, "stays with pciehp: acpiphp"),
    ],
)
def test_the_route_of_a_fatal_error(host, route, benefit):
    assert find_error_path(*server(**host)).route is route
    assert benefit in describe_benefit(*server(**host))


def test_without_the_override_a_firmware_first_server_gets_every_step_but_the_errors():
    assert [step for step, why in plan_steps(*server()).items() if why] == [Step.DPC, Step.FATAL_ERROR]


@pytest.mark.parametrize(
    ("host", "why"),
    [
        ({"drivers": {DRIVE: "e1000e"}}, "driver e1000e is not known to survive"),
        ({"reset_methods": {DRIVE: "flr cxl_bus"}}, "no bus reset"),
        ({"reset_methods": {}}, "Linux 5.15"),
    ],
)
def test_the_kernel_resets_only_a_card_that_survives_it(host, why):
    assert why in plan_steps(*server(**host))[Step.KERNEL_RESET]


@pytest.mark.parametrize(
    ("host", "steps", "turn_on", "text"),
    [
        ({}, results(*HARMLESS), True, "untested whether the firmware reports one through EDR"),
        ({"dpc": False}, results(Step.TAKEOVER, Step.BUS_RESET), True, "through GHES"),
        ({}, results(*HARMLESS, Step.DPC), True, "through the recovery of an error"),
        ({"edr": False}, results(*HARMLESS), False, "boot a kernel with EDR"),
        ({}, results(Step.TAKEOVER, Step.KILLED_CLIENT), False, "no step could take the link down"),
        ({}, results(Step.HOLD, Step.BUS_RESET), False, "step takeover was skipped"),
        ({}, results(*HARMLESS, failed=[Step.RESTORED]), False, "step restored failed"),
        ({"obstacle": "acpiphp drives it"}, results(Step.BUS_RESET), False, "because acpiphp drives it"),
    ],
)
def test_protect_is_recommended_only_after_it_has_kept_the_device(host, steps, turn_on, text):
    found = recommend(*server(**host), steps)
    assert (found.turn_on, found.text.startswith("turn mode protect on."), text in found.text) == (
        turn_on,
        turn_on,
        True,
    )


@pytest.mark.parametrize(
    ("content", "is_new_kernel", "dpc", "is_lost", "text"),
    [
        (Content.DRIVE, False, True, None, f"turn mode protect on, and add {PORT}=drive to HOLDFAST_OVERRIDE, if"),
        (Content.DRIVE, True, True, True, "turn mode protect on, and add"),
        (Content.DRIVE, True, True, None, "leave this drive to pciehp"),
        (Content.DRIVE, False, False, None, "leave this drive to pciehp"),
        (Content.DRIVE, False, True, False, "this device did not need mode protect"),
        (Content.ADAPTER, False, True, False, "this device did not need mode protect"),
        (Content.ADAPTER, True, False, None, "do not turn mode protect on for this device"),
    ],
)
def test_protection_is_recommended_only_where_it_gains(content, is_new_kernel, dpc, is_lost, text):
    host = server(content=content, is_new_kernel=is_new_kernel, dpc=dpc, overrides={(None, RiskKind.DRIVE)})
    alone = StepResult(step=Step.LINUX_ALONE, result=Result.PASS, details=("why",), device_lost=is_lost)
    found = recommend(*host, [*results(*HARMLESS), alone])
    assert (found.text[: len(text)], found.turn_on) == (text, text.startswith("turn"))


def test_running_services_do_not_show_the_return_of_the_slot():
    slot = server()[1]
    texts = (answer(slot, results(*HARMLESS), None, stays_protected=stays) for stays in (True, False))
    assert ["returning the slot" in text for text in texts] == [True, False]


def test_each_port_has_the_grant_of_its_own_host_bridge():
    lines = (
        "[0.51] ACPI: PCI Root Bridge [PC00] (domain 0000 [bus 00-15])",
        "[0.52] acpi PNP0A08:00: _OSC: OS supports [ExtendedConfig ASPM ClockPM Segments MSI EDR HPX-Type3]",
        "[0.53] acpi PNP0A08:00: _OSC: platform does not support [SHPCHotplug AER LTR DPC]",
        "[0.54] acpi PNP0A08:00: _OSC: OS now controls [PCIeHotplug PME PCIeCapability]",
        "[0.55] ACPI: PCI Root Bridge [PC01] (domain 0000 [bus 16-2f])",
        "[0.56] acpi PNP0A08:01: _OSC: platform retains control of PCIe features (AE_SUPPORT)",
    )
    first, second, unlisted = ports = [Address.parse(text) for text in ("00:02.0", "16:02.0", "30:02.0")]
    expected = {first: ("PCIeCapability", "PCIeHotplug", "PME"), second: ()}
    assert parse_osc_grants(lines, ports) == expected
    assert parse_osc_grants((line.partition("] ")[2] for line in lines), ports) == expected  # as in the journal
    assert parse_osc_grants(lines[3:], (first, unlisted)) == parse_osc_grants((), ports) == {}


def test_the_cleanup_restores_the_reset_methods(tmp_path, monkeypatch):
    monkeypatch.setattr(progress, "PciSysfs", lambda: PciSysfs(tmp_path))
    file = tmp_path / f"sys/bus/pci/devices/{DRIVE}/reset_method"
    file.parent.mkdir(parents=True)
    file.write_text("bus")
    record = progress.Progress(
        port=str(PORT), step=Step.KERNEL_RESET, boot_id=progress.read_boot_id(), reset_methods={str(DRIVE): "flr bus"}
    )
    assert (progress.undo_injections(record), file.read_text()) == ("", "flr bus")
