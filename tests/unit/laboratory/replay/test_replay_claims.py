"""A replay injects what the log shows, reports on the log's device, and credits mode protect only where that helps."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from holdfast.services.laboratory.replay import command
from holdfast.services.laboratory.replay.plan import make_replay_plans
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time
from holdfast.services.laboratory.stack.simulated_stack import SimulatedStack
from holdfast.shared.kernel_log import parse_log
from holdfast.shared.protocol.fabric import Mode

PORT, CARD = "0000:10:01.0", "0000:13:00.0"
SLOT = f"pcieport {PORT}: pciehp: Slot(7):"
DRIVE = f"[ 5.000000] nvme nvme2: pci function {CARD}\n[ 5.100000] nvme {CARD}: enabling device\n"
CONTAINED = f"""{DRIVE}\
[50.000000] pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000
[50.000100] nvme nvme2: frozen state error detected, reset controller
"""
REMOVED = f"[54.000000] {SLOT} Link Down\n[54.000010] {SLOT} Card not present\n"
FLAP = f"""{DRIVE}{REMOVED}\
[54.400000] {SLOT} Card present
[54.600000] pci {CARD}: [144d:a824] type 00 class 0x010802
[54.700000] nvme nvme4: pci function {CARD}
"""


def aer(message: str, at: float = 55.0) -> str:
    return f"[{at:9.6f}] pcieport {PORT}: AER: {message}\n"


class Replayer:
    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._file, self._capsys = directory / "some.log", capsys

    def run(self, text: str, *, as_json: bool = True) -> Any:
        self._file.write_text(text)
        command.replay(self._file, as_json=as_json, simulate=True)
        output = self._capsys.readouterr().out
        return json.loads(output) if as_json else " ".join(output.split())


@pytest.fixture
def replayer(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Replayer:
    return Replayer(tmp_path, capsys)


def test_link_flap_raises_no_error(replayer: Replayer) -> None:
    result = replayer.run(FLAP)
    assert not [lease for lease in result["leases"] if lease["rank"] == "recovery"]
    assert [device["holdfast"] for device in result["devices"]] == ["lost"]
    text = replayer.run(FLAP, as_json=False)
    assert "added again as nvme4" in text
    assert "after the error" not in text


@pytest.mark.parametrize("bridge", ["0000:11:00.0", "0000:12:00.0"], ids=["room for a switch", "no room"])
def test_result_is_about_the_card_that_the_log_names(replayer: Replayer, bridge: str) -> None:
    inaccessible = "Unable to change power state from D3cold to D0, device inaccessible"
    result = replayer.run(f"{REMOVED}[54.1] pcieport {bridge}: {inaccessible}\n[54.2] amdgpu {CARD}: {inaccessible}\n")
    assert [device["function"] for device in result["devices"]] == [CARD]


def test_unnamed_card_is_reported_under_its_port(replayer: Replayer) -> None:
    result = replayer.run(REMOVED)
    assert [row["function"] for row in (*result["devices"], *result["real_host"])] == [PORT, PORT]


def test_card_that_failed_after_its_insertion_is_not_called_added(replayer: Replayer) -> None:
    result = replayer.run(f"[54.0] {SLOT} Card present\n[55.0] {SLOT} No link\n")
    assert [device["holdfast"] for device in result["devices"]] == ["unknown"]


@pytest.mark.parametrize(
    ("ending", "modes"),
    [
        pytest.param(REMOVED + aer("subordinate device reset failed"), ["protect"], id="hotplug interfered"),
        pytest.param(aer("subordinate device reset failed", 52.0) + REMOVED, [], id="the reset failed first"),
        pytest.param(aer("device recovery failed"), [], id="no hotplug"),
        pytest.param(aer("device recovery successful"), ["observe", "guard", "protect"], id="Linux succeeded"),
    ],
)
def test_protect_is_credited_only_if_hotplug_was_in_the_way(replayer: Replayer, ending: str, modes: list[str]) -> None:
    assert [row["modes"] for row in replayer.run(CONTAINED + ending)["real_host"]] == [modes]


@pytest.mark.parametrize(("text", "is_kept"), [(CONTAINED + REMOVED, True), (FLAP, False)], ids=["DPC", "flap"])
def test_claim_agrees_with_mode_protect_on_the_kernel_model(replayer: Replayer, text: str, is_kept: bool) -> None:
    (plan,) = make_replay_plans(parse_log(text, "some.log"))

    async def keeps_card(loop: SimulatedLoop) -> bool:
        host = SimulatedStack(loop, plan.topology).simulated_host
        kernel = host.enable_kernel_model(Mode.PROTECT, protects_drives=True)
        await host.start()
        await asyncio.sleep(10.0)
        (card,) = plan.ports_by_endpoint
        before = kernel.devices.by_address[card]
        for step in plan.steps:
            host.inject(step.inject)
        await asyncio.sleep(30.0)
        return kernel.devices.by_address.get(card) is before

    result = replayer.run(text)
    is_claimed = result["devices"][0]["holdfast"] == "kept" and "protect" in result["real_host"][0]["modes"]
    assert run_in_virtual_time(keeps_card, seed=0) == is_claimed == is_kept


@pytest.mark.parametrize("at", [54.5, 90.0])
@pytest.mark.parametrize(
    "message",
    [
        f"{SLOT} No link",
        f"{SLOT} Cannot train link: status 0x1001",
        f"{SLOT} No device found",
        f"{SLOT} Power fault",
        f"pciehp {PORT}:pcie004: Failed to check link status",
        f"pcieport {PORT}: Data Link Layer Link Active not set in 1000 msec",
    ],
)
@pytest.mark.sampled
def test_card_that_is_present_without_a_link_stays_away(replayer: Replayer, message: str, at: float) -> None:
    result = replayer.run(f"{DRIVE}{REMOVED}[{at:f}] {SLOT} Card present\n[{at + 1:f}] {message}\n")
    assert [device["holdfast"] for device in result["devices"]] == ["removed"]


NON_FATAL = f"""\
[50.000000] pcieport {PORT}: PCIe Bus Error: severity=Uncorrectable (Non-Fatal), type=Transaction Layer, (Requester ID)
[50.000010] pcieport {PORT}:   device [8086:352a] error status/mask=00004000/00000000
[50.000020] acme {CARD}: AER: can't recover (no error_detected callback)
{aer("device recovery failed", 50.1)}"""


@pytest.mark.parametrize("message", ["firmware not responding", "device is dead", "mailbox timed out"])
@pytest.mark.parametrize("is_before", [True, False], ids=["before the error", "after it"])
def test_dead_card_is_not_kept_by_a_recovery_without_a_reset(replayer: Replayer, message: str, is_before: bool) -> None:
    if is_before:
        result = replayer.run(f"[49.000000] acme {CARD}: {message}\n{NON_FATAL}")
    else:
        result = replayer.run(f"{NON_FATAL}[56.000000] acme {CARD}: {message}\n")
    (device,) = result["devices"]
    assert device["holdfast"] == "unknown"
    assert message in device["why"]
    assert [row["modes"] for row in result["real_host"]] == [[]]


def test_no_single_mode_is_credited_with_an_untouched_card(replayer: Replayer) -> None:
    (row,) = replayer.run(NON_FATAL)["real_host"]
    assert "observe" in row["modes"]


def test_card_that_was_given_up_before_its_reset_is_not_rebound(replayer: Replayer) -> None:
    lost = f"[49.000000] NVRM: GPU {CARD}: GPU has fallen off the bus.\n"
    (device,) = replayer.run(lost + NON_FATAL.replace("Non-Fatal", "Fatal"))["devices"]
    assert device["holdfast"] == "unknown"
