"""A dry run gets the refusal that the real request would get."""

import pytest

from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.fabric import Open, PreviewLease, Priority, Use, UseKind

from .fake_hardware import CARD, DOWN, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("priority", [Priority.HOLD, Priority.USER], ids=["hold", "reset"])
@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [("blocked config space", Reason.LEASE_CONFLICT), ("recovery", Reason.LEASE_CONFLICT), ("use", Reason.IN_USE)],
)
async def test_dry_run_is_refused_like_the_real_request(tmp_path, priority, obstacle, reason):
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    if obstacle == "blocked config space":
        hardware.kernel.blocked_functions = lambda: frozenset({CARD})
    elif obstacle == "recovery":
        await rig.send(Open(id="r-1", port=DOWN, priority=Priority.RECOVERY, cause="dpc", holder="c"))
    else:
        hardware.uses = (Use(function=CARD, kind=UseKind.MOUNTED, name="/data"),)

    preview = await rig.send(PreviewLease(port=DOWN, priority=priority), None)
    refused = await rig.send(Open(id="x-1", port=DOWN, priority=priority, cause="hold", holder="c"))
    assert refused.reason is reason
    assert preview.refused == refused
