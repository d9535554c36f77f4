"""`holdfast selftest` on a real kernel, from the checkout. `test_selftest_package.py` has the long cases."""

import json
import sys

import pytest

from .holdfast import REPOSITORY, precompile
from .recovery.model import PORTS, Card
from .selftest_rig import RECORD, Selftest, install_injector, results_of

pytestmark = pytest.mark.timeout(900)


def test_a_nic_passes_every_step_and_is_left_as_it_was(bed, kernel):
    precompile()
    guest, nic = bed.guest, Card.NIC
    install_injector(guest, kernel)
    guest.run("hostname secret-host")
    mac = guest.run(f"cat /sys/bus/pci/devices/{nic.function}/net/*/address")
    inode = guest.inode(nic.function)
    selftest = Selftest(guest, f"env PYTHONPATH={REPOSITORY} {sys.executable} -m holdfast.services.console")

    code, report, steps = selftest.test(nic.function)

    expected = ("hold", "bus-reset", "dpc", "fatal-error", "killed-client", "restored")
    assert (code, results_of(steps)) == (0, dict.fromkeys(expected, "pass"))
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
