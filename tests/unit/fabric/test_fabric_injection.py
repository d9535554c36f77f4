"""Injections on a real host: what is refused, and what is recorded before a register is written."""

import msgspec
import pytest

from holdfast.services.fabric.linux.aer_injector import write_aer_error
from holdfast.services.fabric.mailbox import RequestWithRole, build_endpoints
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, from_builtins
from holdfast.shared.protocol.fabric import Mode, Opened, Use, UseKind
from holdfast.shared.protocol.requests import Injected, InjectRequest
from holdfast.shared.recovery.injection import AerError
from holdfast.shared.runtime import HardwareKind, Requester

from .fabric_requests import make_hold_request
from .fake_hardware import CARD, OTHER, OTHER_CARD, ROOT, UP, FabricRig, FakeRequest
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time
DPC = {"what": "dpc", "target": str(OTHER_CARD)}
ERROR = {"what": "error", "target": str(OTHER_CARD), "name": "MalfTLP"}


async def start(tmp_path, mode=Mode.GUARD, *, injector=True, **options):
    host = KernelHost(mode, **options)
    host.injected = []
    host.kernel.can_inject_errors = lambda: injector
    host.kernel.inject_error = lambda error: host.injected.append(error) or ""
    for port in (ROOT, OTHER):
        host.set_bits(port, reg.DPC_CONTROL, reg.DpcControl.TRIGGER_ON_FATAL)
    rig = await FabricRig(tmp_path / "ledger", host).start()
    rig.context.settings = msgspec.structs.replace(
        rig.context.settings, hardware=HardwareKind.LINUX, inject=(str(OTHER), str(ROOT))
    )
    return rig


async def assert_refused(rig, fields, reason, text):
    writes = len(rig.hardware.writes)
    reply = await rig.send(from_builtins(fields, InjectRequest), None)
    assert (reply.reason, text in reply.message) == (reason, True), reply
    assert (rig.hardware.writes[writes:], rig.hardware.injected) == ([], [])


async def test_an_injection_is_on_disk_with_the_operators_name_before_the_port_is_contained(tmp_path):
    rig = await start(tmp_path)
    synced_after_writes, sync = [], rig.ledger.sync
    rig.ledger.sync = lambda: (synced_after_writes.append(len(rig.hardware.writes)), sync())[1]
    writes = len(rig.hardware.writes)
    request = FakeRequest(from_builtins(DPC, InjectRequest))
    request.requester = Requester("alice")
    await rig.fabric.receive(RequestWithRole(request, None))
    assert isinstance(await request.reply, Injected)
    assert synced_after_writes[0] == writes
    assert rig.hardware.get(OTHER, reg.DPC_STATUS) & reg.DpcStatus.TRIGGER
    (event,) = rig.events("lease.executed")
    assert (event.port, event.data["by"], event.data["injected"]) == (OTHER, "alice", "DPC Software Trigger")


async def test_a_dry_run_changes_nothing(tmp_path):
    rig = await start(tmp_path)
    writes = len(rig.hardware.writes)
    reply = await rig.send(from_builtins(DPC | {"dry_run": True}, InjectRequest), None)
    assert (reply.dry_run, rig.hardware.writes[writes:], rig.events("lease.executed")) == (True, [], [])


async def test_an_error_goes_to_the_kernel(tmp_path):
    rig = await start(tmp_path)
    assert isinstance(await rig.send(from_builtins(ERROR | {"severity": "fatal"}, InjectRequest), None), Injected)
    assert rig.hardware.injected == [AerError(OTHER_CARD, reg.Uncorrectable.MALFORMED_TLP)]


@pytest.mark.parametrize(
    ("fields", "reason", "text"),
    [
        (DPC | {"target": str(CARD)}, Reason.POLICY, "HOLDFAST_INJECT"),
        (DPC | {"target": "slot:99"}, Reason.UNKNOWN_PORT, "slot:99"),
        (DPC | {"target": "banana"}, Reason.UNKNOWN_PORT, "banana"),
        (DPC | {"what": "remove"}, Reason.MALFORMED, "only into the simulator"),
        (DPC | {"after": 5}, Reason.MALFORMED, "after_s"),
        (DPC | {"reason": "rp_pio"}, Reason.MALFORMED, "software"),
        (DPC | {"override": "/data"}, Reason.MALFORMED, "/data"),
        (ERROR | {"count": 9}, Reason.MALFORMED, "count"),
        (ERROR | {"name": "MalfTPL"}, Reason.MALFORMED, "MalfTLP"),
        (ERROR | {"header": [1, 2]}, Reason.MALFORMED, "header"),
        (ERROR | {"severity": "nonfatal"}, Reason.UNSUPPORTED, "is fatal"),
        (ERROR | {"target": str(UP)}, Reason.UNSUPPORTED, "bridge"),
    ],
)
async def test_a_bad_request_changes_nothing(tmp_path, fields, reason, text):
    await assert_refused(await start(tmp_path), fields, reason, text)


@pytest.mark.parametrize("fields", [DPC, ERROR])
async def test_the_checks_of_a_reset_apply(tmp_path, fields):
    rig = await start(tmp_path)
    rig.hardware.uses = (Use(function=OTHER_CARD, kind=UseKind.MOUNTED, name="/data"),)
    await assert_refused(rig, fields, Reason.IN_USE, "/data")
    rig.hardware.uses = ()
    assert isinstance(await rig.send(make_hold_request(OTHER)), Opened)
    await assert_refused(rig, fields, Reason.LEASE_CONFLICT, "is open")


async def test_mode_observe_stays_read_only(tmp_path):
    await assert_refused(await start(tmp_path, Mode.OBSERVE), ERROR, Reason.POLICY, "read-only")


async def test_what_aer_inject_would_reject_too_late_is_refused_first(tmp_path):
    rig = await start(tmp_path, injector=False)
    await assert_refused(rig, ERROR, Reason.UNSUPPORTED, "modprobe aer_inject")
    rig.hardware.set_bits(OTHER_CARD, reg.UNCORRECTABLE_MASK, reg.Uncorrectable.MALFORMED_TLP)
    await assert_refused(rig, ERROR, Reason.UNSUPPORTED, "masks this error")


async def test_firmware_first_needs_the_override(tmp_path):
    rig = await start(tmp_path, firmware_first=True)
    await assert_refused(rig, DPC, Reason.UNSUPPORTED, "--override firmware-first")
    assert isinstance(
        await rig.send(from_builtins(DPC | {"override": "firmware-first"}, InjectRequest), None), Injected
    )


def test_the_subject_is_served_only_on_request():
    assert "pcie.lab.inject" not in build_endpoints("lab", print)
    assert "pcie.lab.inject" in build_endpoints("lab", print, injects=True)


def test_the_record_has_the_layout_of_struct_aer_error_inj(tmp_path):
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/aer_inject").touch()
    assert write_aer_error(tmp_path, AerError(Address.parse("0002:3b:04.5"), 0x40000, 1, (6, 7, 8, 9))) == ""
    assert (tmp_path / "dev/aer_inject").read_bytes().hex(" ", 4) == (
        "3b040500 00000400 01000000 06000000 07000000 08000000 09000000 02000000"
    )
