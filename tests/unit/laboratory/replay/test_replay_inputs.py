"""A replay takes its error and its reset from the log, and any topology gives a result or a reason."""

import json
import random

import pytest
from click.testing import CliRunner

from holdfast.services.console.app import app
from holdfast.services.laboratory.replay.plan import make_replay_plans
from holdfast.services.laboratory.replay.topology import TopologyConflictError
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.diagnosis import classify_line
from holdfast.shared.kernel_log import parse_log

PORT, CARD = "0000:4a:02.0", "0000:4b:00.0"


def join(*lines):
    return "".join(f"[ {300 + number / 100:f}] {line}\n" for number, line in enumerate(lines))


def plan(*lines):
    return make_replay_plans(parse_log(join(*lines), "some.log", classify_line))


def replay(tmp_path, *lines):
    (tmp_path / "some.log").write_text(join(*lines))
    result = CliRunner().invoke(app, ["replay", "--simulate", "--json", str(tmp_path / "some.log")])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def record(severity, *fields):
    lines = ("Hardware error from APEI Generic Hardware Error Source: 1", f"event severity: {severity}")
    section = (f" Error 0, type: {severity}", "  section_type: PCIe error", f"  device_id: {CARD}", *fields)
    return tuple(f"{{1}}[Hardware Error]: {line}" for line in (*lines, *section))


BITS = (f"acme {CARD}: AER: aer_status: 0x00004000, aer_mask: 0x00000000", f"acme {CARD}:    [14] CmpltTO (First)")
STATUS = "  aer_uncor_status: 0x00100000, aer_uncor_mask: 0x00000000"
NO_CALLBACK = f"acme {CARD}: AER: can't recover (no error_detected callback)"
RESET = f"pcieport {PORT}: AER: Root Port link has been reset"
FAILED = f"pcieport {PORT}: AER: device recovery failed"


@pytest.mark.parametrize(
    ("lines", "name", "severity", "basis"),
    [
        ((*record("recoverable"), *BITS), "CmpltTO", "nonfatal", "log"),
        (record("recoverable", STATUS), "UnsupReq", "nonfatal", "log"),
        (record("fatal", STATUS), "UnsupReq", "fatal", "log"),
        ((*record("recoverable", STATUS), RESET), "UnsupReq", "fatal", "inferred"),
        (BITS, "CmpltTO", "nonfatal", "inferred"),
        ((), "MalfTLP", "fatal", "assumed"),
    ],
    ids=["bits after a record", "record", "fatal record", "reset", "bits only", "nothing"],
)
def test_error_is_the_logged_one_and_a_guess_is_labelled(lines, name, severity, basis):
    (only,) = plan(*lines, NO_CALLBACK, FAILED)
    assert [(step.inject.names, step.inject.severity) for step in only.steps] == [((name,), severity)]
    assert [premise.basis for premise in only.premises if "fatal" in premise.statement] == [basis]


def slot(message):
    return f"pcieport {PORT}: pciehp: Slot(12): {message}"


@pytest.mark.parametrize(
    "reset",
    [
        slot("Link Down/Up ignored"),
        f"amdgpu {CARD}: amdgpu: GPU mode1 reset",
        f"vfio-pci {CARD}: resetting",
        "fpga_manager fpga0: writing top.rbf to altera-ps-spi spi1.0",
    ],
)
def test_removal_that_explain_attributes_to_a_reset_is_replayed_as_one(tmp_path, reset):
    result = replay(tmp_path, reset, slot("Link Down"), slot("Card not present"))
    assert [device["holdfast"] for device in result["devices"]] in (["kept"], ["rebound"])
    assert "holdfast hold" in result["real_host"][0]["why"]


def test_card_without_a_link_after_its_reset_is_not_kept(tmp_path):
    result = replay(tmp_path, slot("Link Down/Up ignored"), slot("Link Down"), slot("Card present"), slot("No link"))
    assert [device["holdfast"] for device in result["devices"]] == ["failed"]


def test_ports_of_nested_switches_need_not_be_named_with_their_driver(tmp_path):
    removed = ("4c:00.0", "50:00.0", "4f:00.0", "4f:02.0", "4e:00.0", "4c:02.0", "4b:00.0")
    result = replay(
        tmp_path,
        slot("Card not present"),
        *(
            f"pcieport 0000:{port}: Unable to change power state from D3hot to D0, device inaccessible"
            for port in ("4f:02.0", "4c:00.0")
        ),
        *(f"pci 0000:{function}: Removing from iommu group 9" for function in removed),
    )
    assert [device["function"] for device in result["devices"]] == ["0000:50:00.0"]


def test_impossible_topology_gives_a_reason(tmp_path):
    result = replay(tmp_path, "pcieport 0000:ff:01.0: pciehp: Slot(1): Link Down")
    assert (result["devices"], "no bus is left" in result["why"]) == ([], True)


@pytest.mark.parametrize("buses", [(0, 1, 2, 3, 4), (0x20, 0x21, 0x22, 0x24, 0x26), (0, 0xFE, 0xFF)])
def test_random_addresses_give_a_valid_topology_or_a_conflict(buses):
    messages = (
        "pcieport {}: pciehp: Slot(8): Link Down",
        "pcieport {}: DPC: containment event, status:0x1f01 source:0x0000",
        "pcieport {}: Refused to change power state, currently in D3",
        "pci {}: Removing from iommu group 3",
    )
    rng, valid = random.Random(1), 0  # noqa: S311 - reproducible inputs
    for _ in range(60):
        addresses = [f"0000:{rng.choice(buses):02x}:{rng.choice((0, 0, 1, 4)):02x}.0" for _ in range(rng.randint(1, 6))]
        try:
            plans = plan(*(rng.choice(messages).format(address) for address in addresses))
        except TopologyConflictError:
            continue
        valid += all(parse_topology(each.topology).functions for each in plans)
    assert valid
