"""No reset or power cycle is advised for a device that its driver has refused, or for a VF that is not set up."""

import re

import pytest

from holdfast.shared.diagnosis import classify_line, list_losses
from holdfast.shared.health_rules.losses import Binding
from holdfast.shared.kernel_log import parse_log
from tests.unit.diagnosis.log_lines import BANNER, CARD, FINE, FOUND, NVME_NAME, advice_for, explain, states

RESET_REGEX = re.compile(r"holdfast reset|switch the host off|[Pp]ower-cycle|need a reset")
QUEUES = "nvme nvme0: 8/0/0 default/read/poll queues"
GAVE_UP = "nvme nvme0: Removing after probe failure status: {}"
OTHER = "0000:22:00.0"
VF = "0000:21:00.1"
VF_FOUND = FOUND.replace(CARD, VF)
VF_BARS = f"pci {CARD}: VF(n) BAR0 space: [mem 0x90000000-0x9001ffff 64bit] (contains BAR0 for 4 VFs)"
VF_NOT_READY = (f"nvme nvme1: pci function {VF}", "nvme nvme1: Device not ready; aborting initialisation, CSTS=0x0")
REFUSALS = [
    (NVME_NAME, "nvme nvme0: Subsystem does not support multiple controllers"),
    (NVME_NAME, "nvme nvme0: Minimum device page size 8192 too large for host (4096)", GAVE_UP.format(-19)),
    (NVME_NAME, "nvme nvme0: a reason of a later kernel", GAVE_UP.format(-22)),
    (f"acme {CARD}: board revision 9 is too new", f"acme {CARD}: probe with driver acme failed with error -95"),
    (f"acme {CARD}: failed to parse the board data", f"acme: probe of {CARD} failed with error -22"),
]


def cause_for_check(*lines):
    text = "".join(f"[{100 + number / 4:12.6f}] {line}\n" for number, line in enumerate(lines))
    log = parse_log(text, "some.log", classify_line)
    losses = list_losses(log, lambda _: Binding(is_essential=True, is_known=True), {}, is_one_boot=False)
    return {function: loss.cause for function, loss in losses.items() if loss}


@pytest.mark.parametrize("start", [(), (BANNER, FOUND)], ids=["excerpt", "whole boot"])
@pytest.mark.parametrize("lines", REFUSALS)
def test_refused_device_gets_no_reset(start, lines):
    advice = advice_for(*start, *lines)
    assert advice
    assert not RESET_REGEX.search(advice)
    assert cause_for_check(*start, *lines) == {CARD: "refused"}


@pytest.mark.parametrize(
    "lines",
    [
        (NVME_NAME, GAVE_UP.format(-19)),
        (NVME_NAME, "nvme nvme0: I/O 4 QID 0 timeout, disable controller", GAVE_UP.format(-22)),
        (f"acme {CARD}: firmware handshake timed out", f"acme: probe of {CARD} failed with error -22"),
    ],
)
def test_device_that_may_not_respond_still_gets_a_reset(lines):
    assert f"holdfast reset {CARD}" in advice_for(*lines)


def test_reset_names_the_dead_drive_beside_a_refused_one():
    dead = (f"nvme nvme1: pci function {OTHER}", "nvme nvme1: Removing after probe failure status: -19")
    assert re.findall(r"holdfast reset (\S+)", advice_for(NVME_NAME, GAVE_UP.format(-22), *dead)) == [OTHER]


def test_refused_namespace_leaves_its_drive_degraded():
    assert states(explain(NVME_NAME, QUEUES, "nvme nvme0: globally duplicate IDs for nsid 1")) == {CARD: "degraded"}
    assert explain(NVME_NAME, QUEUES, "nvme nvme0: clearing duplicate IDs for nsid 1").summary == FINE


def test_refused_remote_controller_is_no_pcie_problem():
    refusal = "nvme nvme3: Duplicate cntlid 1 with nvme2, subsys nqn.2020-01.example:a, rejecting"
    assert explain(BANNER, FOUND, NVME_NAME, QUEUES, refusal).summary == FINE


def test_last_message_of_a_drive_without_queues_is_quoted():
    lines = (NVME_NAME, f"nvme nvme1: pci function {OTHER}", "nvme nvme1: a reason of a later kernel", QUEUES)
    assert "a reason of a later kernel" in explain(*lines).summary
    assert explain(*lines, QUEUES.replace("nvme0", "nvme1")).summary == FINE


@pytest.mark.parametrize("message", ["missing or invalid SUBNQN field.", "allocated 64 MiB host memory buffer."])
def test_harmless_message_is_only_evidence(message):
    (finding,) = explain(NVME_NAME, f"nvme nvme0: {message}", GAVE_UP.format(-19)).findings
    assert not finding.details
    assert any(message in quote.text for quote in finding.evidence)


@pytest.mark.parametrize("physical", [(FOUND, VF_BARS), (NVME_NAME, QUEUES)], ids=["VF BARs", "running"])
def test_offline_vf_is_to_be_set_online(physical):
    advice = advice_for(*physical, VF_FOUND, *VF_NOT_READY)
    assert "virt-mgmt" in advice
    assert not RESET_REGEX.search(advice)
    assert cause_for_check(*physical, VF_FOUND, *VF_NOT_READY) == {VF: "vf_offline"}


def test_vf_of_another_driver_points_to_its_physical_function():
    advice = advice_for(FOUND, VF_BARS, VF_FOUND, f"acmevf: probe of {VF} failed with error -5")
    assert "physical function" in advice
    assert not re.search("nvme|holdfast reset", advice)


@pytest.mark.parametrize(
    "lines",
    [
        (FOUND, VF_FOUND),
        (FOUND, VF_BARS, VF_FOUND, f"pci {VF}: reg 0x10: [mem 0x91000000-0x91003fff 64bit]"),
        (FOUND, VF_BARS, VF_FOUND, f"pci {VF}: BAR 0 [mem 0x91000000-0x91003fff 64bit]"),
        (NVME_NAME, QUEUES, FOUND, VF_FOUND),
    ],
)
def test_second_physical_function_is_no_vf(lines):
    assert "Power-cycle" in advice_for(*lines, *VF_NOT_READY)


@pytest.mark.parametrize("end", [(), (GAVE_UP.format(-19),), (GAVE_UP.format(-22),)])
def test_page_size_from_a_register_of_all_ones_is_no_refusal(end):
    lines = (NVME_NAME, "nvme nvme0: Minimum device page size 134217728 too large for host (65536)", *end)
    advice = advice_for(*lines)
    assert "read all ones" in advice
    assert f"holdfast reset {CARD}" in advice
    assert "refused" not in str(explain(*lines).findings)
    assert cause_for_check(*lines) == {CARD: ""}
