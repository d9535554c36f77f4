"""The gate's table, and the risks that only the fabric can find."""

import pytest

from holdfast.services.fabric.rules.gate import (
    GatedOperation,
    Risk,
    RiskKind,
    Ruling,
    find_ruling,
    list_refusing_risks,
)
from holdfast.services.fabric.rules.gate_refusals import make_gate_refusal
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.fabric import Intent, Opened, PreviewLease, Priority, Scope, Use, UseKind

from .fabric_requests import make_open_request, role_of
from .fake_hardware import CARD, DOWN, DSN, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time
_KINDS_WITH_USE = {
    RiskKind.BOUND_DRIVER: UseKind.DRIVER_BOUND,
    RiskKind.USE: UseKind.MOUNTED,
    RiskKind.UNBIND_BLOCKER: UseKind.VFIO,
    RiskKind.SETTINGS: UseKind.SETTINGS,
}


@pytest.mark.parametrize("operation", GatedOperation)
@pytest.mark.parametrize("kind", RiskKind)
def test_a_refusal_names_an_override_if_and_only_if_it_lifts_that_refusal(operation, kind):
    use = Use(function=CARD, kind=_KINDS_WITH_USE[kind], name="it") if kind in _KINDS_WITH_USE else None
    risk = Risk(kind, "the description", use=use)
    override = "it" if use else kind
    if find_ruling(operation, risk) is Ruling.ALLOW:
        assert not list_refusing_risks(operation, [risk], ())
        return
    assert list_refusing_risks(operation, [risk], ("another",)) == [risk]
    message = make_gate_refusal(operation, DOWN, [risk]).message
    assert "the description" in message
    option = "--drivers" if kind is RiskKind.BOUND_DRIVER else f"--override {override}"
    assert (option in message) == (not list_refusing_risks(operation, [risk], (override,)))


_REQUESTS = {
    "hold": (Priority.HOLD, Intent(unbinds_drivers=True)),
    "hold that keeps the driver": (Priority.HOLD, Intent(keeps_drivers=True)),
    "reset": (Priority.USER, Intent(unbinds_drivers=True)),
    "reset by the kernel": (Priority.USER, Intent(kernel_reset=CARD)),
}


@pytest.mark.parametrize("overrides", [(), ("it",), ("another",)], ids=str)
@pytest.mark.parametrize("kind", sorted(set(UseKind) - {UseKind.DRIVER_BOUND}))
@pytest.mark.parametrize("operation", _REQUESTS)
async def test_a_dry_run_gets_the_answer_of_the_real_run(tmp_path, operation, kind, overrides):
    hardware = KernelHost()
    await hardware.bind_driver(CARD, "nvme")
    hardware.uses = (Use(function=CARD, kind=kind, name="it"),)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    priority, intent = _REQUESTS[operation]
    preview = await rig.send(PreviewLease(DOWN, priority, Scope.LINK_RESET, overrides=overrides, intent=intent))
    assert not hardware.writes
    reply = await rig.send(make_open_request(DOWN, priority, overrides=overrides, intent=intent), role_of(priority))
    assert preview.refused == (None if isinstance(reply, Opened) else reply)
    assert isinstance(reply, Opened) or not hardware.writes
    if (operation, kind) == ("hold that keeps the driver", UseKind.SETTINGS):  # only an unbind discards them
        assert isinstance(reply, Opened) == (overrides != ("another",))
    elif operation != "reset by the kernel":
        assert isinstance(reply, Opened) == (overrides == ("it",))


@pytest.mark.parametrize(
    "capability",
    [
        reg.ExtendedCapabilityId.VIRTUAL_CHANNEL,
        reg.ExtendedCapabilityId.MULTI_FUNCTION_VC,
        reg.VIRTUAL_CHANNEL_BESIDE_MFVC,
    ],
)
@pytest.mark.parametrize(
    ("is_enabled", "overrides", "is_granted"),
    [(False, (), True), (True, (), False), (True, ("virtual-channels",), True)],
)
async def test_a_second_virtual_channel_refuses_a_reset_by_holdfast(
    tmp_path, capability, is_enabled, overrides, is_granted
):
    rig = FabricRig(tmp_path / "ledger")
    base = 0x400
    rig.hardware.set(CARD, DSN, reg.ExtendedCapabilityId.SERIAL_NUMBER | 1 << 16 | base << 20, 4)
    rig.hardware.set(CARD, base, capability | 1 << 16, 4)
    rig.hardware.set(CARD, base + reg.PORT_VC_CAPABILITY_1.offset, 1, 4)
    rig.hardware.set(CARD, base + reg.VC_RESOURCE_CONTROL[1].offset, reg.VC_ENABLE * is_enabled, 4)
    await rig.start()
    reply = await rig.send(make_open_request(DOWN, Priority.USER, overrides=overrides))
    assert isinstance(reply, Opened) == is_granted
    assert is_granted or (reply.reason, "--override virtual-channels" in reply.message) == (Reason.POLICY, True)
