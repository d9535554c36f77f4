"""`holdfast selftest` on a real kernel, from the checkout. `test_selftest_package.py` has the long cases."""

import json
import sys

import pytest

from .holdfast import REPOSITORY, precompile
from .recovery.model import PORTS, Card, Platform
from .selftest_rig import RECORD, Selftest, install_injector, results_of

pytestmark = pytest.mark.timeout(900)
PROGRAM = f"env PYTHONPATH={REPOSITORY} {sys.executable} -m holdfast.services.console"


def test_a_nic_passes_every_step_and_is_left_as_it_was(bed, kernel):
    precompile()
    guest, nic = bed.guest, Card.NIC
    install_injector(guest, kernel)
    guest.run("hostname secret-host")
    mac = guest.run(f"cat /sys/bus/pci/devices/{nic.function}/net/*/address")
    inode = guest.inode(nic.function)
    selftest = Selftest(guest, PROGRAM)

    code, report, steps = selftest.test(nic.function)

    expected = ("takeover", "hold", "bus-reset", "dpc", "fatal-error", "killed-client", "restored")
    assert (code, results_of(steps)) == (0, dict.fromkeys(expected, "pass") | {"kernel-reset": "skipped"})
    assert (report["turn_on_protect"], report["error_path"]["route"]) == (True, "DPC")
    assert (guest.inode(nic.function), guest.pciehp_ports()) == (inode, set(PORTS))
    assert guest.run(f"ls {RECORD} /dev/aer_inject 2>/dev/null || true") == ""
    # The kernel's own words, not those of the test module.
    messages = "\n".join(report["kernel_messages"]).lower()
    assert "software trigger" in messages
    assert "injecting errors 00000000/00040000" in messages
    assert messages.count("recovery successful") == 2
    assert mac in guest.dmesg()
    assert not [secret for secret in (mac, mac.replace(":", ""), "secret-host") if secret in json.dumps(report)]
    assert any("_OSC" in line for line in report["machine"]["osc"])
    assert report["machine"]["dmi"]["sys_vendor"] == "QEMU"
    trace = next(row["port_trace"] for row in report["steps"] if row["step"] == "hold")
    assert (trace["error"], trace["initial"]["link_active"]) == (None, True)
    assert any(change["bits"].get("link_disable") for change in trace["changes"]), trace


@pytest.mark.parametrize("is_locked_down", [False, True])  # lockdown lasts until the next boot
def test_a_firmware_first_server_gets_a_recommendation_without_an_error(bed, is_locked_down):
    precompile()
    guest, drive = bed.guest, Card.NVME
    bed.set_platform(Platform.FIRMWARE_FIRST)
    if is_locked_down:
        guest.lock_down()
    read_methods = f"cat /sys/bus/pci/devices/{drive.function}/reset_method"
    if guest.start(read_methods).wait()[0]:
        pytest.skip("not applicable: this kernel has no reset_method")
    before = guest.inode(drive.function), guest.run(read_methods), guest.pciehp_ports()
    guest.run("dmesg -C")

    code, report, steps = Selftest(guest, PROGRAM).test(drive.function)

    passed = {step for step, result in results_of(steps).items() if result == "pass"}
    assert (code, passed >= {"takeover", "kernel-reset", "restored"}) == (0, True)
    assert passed.isdisjoint({"dpc", "fatal-error"})
    assert "pciehp has the slot again" in steps["restored"]
    assert (report["turn_on_protect"], report["error_path"]["route"]) == (True, "EDR")
    assert "untested whether the firmware reports" in report["recommendation"]
    assert "PCIeHotplug" in report["error_path"]["osc_granted"]
    assert (guest.inode(drive.function), guest.run(read_methods), guest.pciehp_ports()) == before
    assert "containment event" not in guest.dmesg()
