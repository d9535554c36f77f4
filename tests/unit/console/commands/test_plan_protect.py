"""`holdfast plan` says from a dump which slots mode protect would cover."""

import json
import re

import pytest

from holdfast.services.console.commands.plan import plan
from holdfast.shared.base.errors import UsageError

INTEL, AMD = "8086:347a", "1022:14ab"
ATS = (
    "\tCapabilities: [200 v1] Address Translation Service (ATS)\n\t\tATSCtl:\tEnable+, Smallest Translation Unit: 00\n"
)


def bridge(address, kind, buses, *, ids=INTEL, slot=None):
    text = (
        f"{address} PCI bridge [0604]: Port{f' [{ids}]' if ids else ''}\n"
        f"\tBus: primary=00, secondary={buses[0]:02x}, subordinate={buses[1]:02x}\n"
        f"\tCapabilities: [40] Express (v2) {kind} (Slot{'-' if slot is None else '+'}), MSI 00\n"
        "\t\tDevCtl:\tCorrErr+ NonFatalErr+ FatalErr+\n"
    )
    return text + ("" if slot is None else f"\t\tSltCap:\t{slot} HotPlug+ Surprise+\n\t\t\tSlot #0\n") + "\n"


def card(address, driver, extra=""):
    kind = "0108" if driver == "nvme" else "0200" if driver in {"ice", "mlx5_core", "vfio-pci"} else "1200"
    return (
        f"{address} Device [{kind}]: Card [144d:a808]\n\tCapabilities: [70] Express (v2) Endpoint, MSI 00\n"
        f"\t\tDevCtl:\tCorrErr+ NonFatalErr+ FatalErr+\n{extra}\tKernel driver in use: {driver}\n\n"
    )


def run_plan(tmp_path, capsys, dump, **options):
    (tmp_path / "dump").write_text(dump)
    plan(lspci=tmp_path / "dump", **options)
    return capsys.readouterr()


@pytest.mark.parametrize(
    ("port", "driver", "extra", "why_not", "unless"),
    [
        ({}, "nvme", "", "=drive", []),
        ({}, "ice", "", None, ["no_gain"]),
        ({}, "mlx5_core", "", "=driver-resets", []),
        ({}, "nvidia", "", None, []),
        ({}, "xe", "", None, ["ignore-hotplug"]),
        ({}, "tenstorrent", "", "=ignore-hotplug", []),
        ({}, "vfio-pci", "", "=vfio", []),
        ({}, "idxd", ATS, "=ats", []),
        ({"ids": AMD}, "idxd", ATS, None, []),
        ({"ids": None}, "idxd", ATS, None, ["ats"]),
        ({"slot": "PwrCtrl+ PwrInd+"}, "nvidia", "", None, ["lockdown"]),
        ({"slot": None}, "nvme", "", "not a hotplug slot", []),
    ],
)
def test_a_slot_is_judged_by_the_rules_of_the_fabric(tmp_path, capsys, port, driver, extra, why_not, unless):
    dump = bridge("00:01.0", "Root Port", (1, 1), **{"slot": "PwrCtrl-"} | port) + card("01:00.0", driver, extra)
    (coverage,) = (row["protect"] for row in json.loads(run_plan(tmp_path, capsys, dump, as_json=True).out))
    assert (coverage["protected"], coverage["unless"]) == (why_not is None, unless)
    assert (why_not or "") in (coverage["why_not"] or "")


@pytest.mark.parametrize(("driver", "covered"), [("nvme", 0), ("ice", 1)])
def test_a_switch_with_bays_stays_with_pciehp_but_the_nic_in_a_bay_does_not(tmp_path, capsys, driver, covered):
    dump = (
        bridge("00:01.0", "Root Port", (1, 4), slot="PwrCtrl-")
        + bridge("01:00.0", "Upstream Port", (2, 4))
        + bridge("02:00.0", "Downstream Port", (3, 3), slot="PwrCtrl-")
        + bridge("02:01.0", "Downstream Port", (4, 4), slot="PwrCtrl-")
        + card("03:00.0", "nvme")
        + card("04:00.0", driver)
    )
    assert f"would cover {covered} of 3 occupied" in "".join(run_plan(tmp_path, capsys, dump))


def test_an_adapter_without_dpc_is_covered_only_on_an_old_kernel(tmp_path, capsys):
    aer = "\tCapabilities: [100 v2] Advanced Error Reporting\n\n"
    dump = bridge("00:01.0", "Root Port", (1, 1), slot="PwrCtrl-")[:-1] + aer + card("01:00.0", "ice")
    output = " ".join("".join(run_plan(tmp_path, capsys, dump)).split())
    assert "protected, unless the kernel is 6.16 or later" in output


def test_the_override_that_plan_prints_protects_a_slot_with_two_risks(tmp_path, capsys, monkeypatch):
    dump = bridge("00:01.0", "Root Port", (1, 1), slot="PwrCtrl-") + card("01:00.0", "nvme", ATS)
    (printed,) = re.findall(r"add (\S+) to HOLDFAST_OVERRIDE", run_plan(tmp_path, capsys, dump, as_json=True).out)
    assert printed == "0000:00:01.0=drive,0000:00:01.0=ats"
    monkeypatch.setenv("HOLDFAST_OVERRIDE", printed)
    (row,) = json.loads(run_plan(tmp_path, capsys, dump, as_json=True).out)
    assert (row["protect"]["protected"], row["protect"]["unless"]) == (True, [])


def test_following_the_advice_for_one_slot_keeps_the_override_of_another(tmp_path, capsys, monkeypatch):
    slots = (bridge(f"00:0{n}.0", "Root Port", (n, n), slot="PwrCtrl-") + card(f"0{n}:00.0", "nvme") for n in (1, 2))
    dump = "".join(slots)
    monkeypatch.setenv("HOLDFAST_OVERRIDE", " 00:01.0=drive, ")
    output = run_plan(tmp_path, capsys, dump, as_json=True).out
    assert "HOLDFAST_OVERRIDE=" not in output
    (printed,) = re.findall(r"add (\S+) to HOLDFAST_OVERRIDE", output)
    monkeypatch.setenv("HOLDFAST_OVERRIDE", f" 00:01.0=drive, ,{printed}")
    rows = json.loads(run_plan(tmp_path, capsys, dump, as_json=True).out)
    assert [row["protect"]["protected"] for row in rows] == [True, True]


def test_a_wrong_override_is_reported(tmp_path, capsys, monkeypatch):
    dump = bridge("00:01.0", "Root Port", (1, 1), slot="PwrCtrl-") + card("01:00.0", "nvme")
    monkeypatch.setenv("HOLDFAST_OVERRIDE", "01:00.0=drive")
    assert "its port is 0000:00:01.0" in " ".join(run_plan(tmp_path, capsys, dump).err.split())
    for text in ("all=drives", "drive", "al=drive"):
        monkeypatch.setenv("HOLDFAST_OVERRIDE", text)
        with pytest.raises(UsageError, match=text):
            run_plan(tmp_path, capsys, dump)


@pytest.mark.parametrize("names_drivers", [False, True])
def test_a_dump_without_drivers_is_pointed_out(tmp_path, capsys, names_drivers):
    dump = bridge("00:01.0", "Root Port", (1, 1), slot="PwrCtrl-") + card("01:00.0", "ice")
    output = run_plan(tmp_path, capsys, dump if names_drivers else dump.replace("\tKernel driver in use: ice\n", ""))
    assert ("names no driver" not in output.err) == names_drivers
