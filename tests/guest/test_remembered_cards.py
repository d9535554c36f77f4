"""On a real kernel, a card that did not start or is gone after a reboot is critical, with and without the services.

`check` keeps its list in another directory than the services do, so neither can rely on the other.
"""

import json
import shlex
import sys

import pytest

from holdfast.shared.protocol.fabric import Mode

from .holdfast import run_holdfast

pytestmark = pytest.mark.timeout(1800)

DRIVE_PORT, NIC_PORT, SPARE_PORT = "0000:00:08.0", "0000:00:09.0", "0000:00:0a.0"
DRIVE, NIC, SPARE = "0000:01:00.0", "0000:02:00.0", "0000:03:00.0"
DEVICES = (
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "nvme,bus=slot1,id=ssd,serial=ssd",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2",
    "e1000e,bus=slot2,id=nic,romfile=,addr=0.0,multifunction=on",
    "pci-testdev,bus=slot2,id=driverless,addr=0.1",
    "pcie-root-port,id=slot3,addr=0xa,chassis=3,slot=3",
    "e1000e,bus=slot3,id=spare,romfile=",
)
LISTS = ("/var/lib/holdfast/cards.json", "/run/holdfast/cards.json")
MALFORMED_TLP = 0x40000


def run_alone(guest, arguments):
    return guest.start(f"{sys.executable} -m holdfast {arguments}").wait()


def assert_critical(guest, holdfast, text):
    code, line = run_alone(guest, "check --for slurm")
    assert (code, DRIVE in line) == (1, True), line
    row = json.loads(holdfast.run("hosts", "--json")[1])
    assert (row["health"], text in row["problems"][0]["reason"]) == ("failed", True), row
    assert holdfast.run_json("status")[-1]["health"] == "failed"
    assert (result := holdfast.run("doctor"))[0] == 7, result
    assert text in " ".join(result[1].split())


def assert_healthy(guest, holdfast):
    assert (result := run_alone(guest, "check"))[0] == 0, result
    assert (row := holdfast.run_json("hosts")[0])["health"] == "healthy", row
    assert (status := holdfast.run_json("status")[-1])["health"] == "healthy", status


def fail_probe(guest):
    """Probe the drive while its port forwards no MMIO."""
    base = guest.run(f"setpci -s {DRIVE_PORT} MEMORY_BASE")
    guest.run(f"echo {DRIVE} > /sys/bus/pci/drivers/nvme/unbind; setpci -s {DRIVE_PORT} MEMORY_BASE=fff0")
    guest.run(f"echo {DRIVE} > /sys/bus/pci/drivers_probe")
    guest.eventually(lambda: guest.driver(DRIVE) is None, "the end of the probe")
    guest.run(f"setpci -s {DRIVE_PORT} MEMORY_BASE={base}")


def test_failed_probe_and_card_that_is_gone_after_a_reboot(guest, own_nats_server, tmp_path):
    with run_holdfast(guest, own_nats_server, Mode.GUARD, "lab", tmp_path) as holdfast:
        guest.run(f"echo {SPARE} > /sys/bus/pci/drivers/e1000e/unbind")
        assert_healthy(guest, holdfast)  # with a NIC that is down, one that is unbound, and a function without a driver
        fail_probe(guest)
        assert_critical(guest, holdfast, "none has started it since")
        guest.run(f"echo {DRIVE} > /sys/bus/pci/drivers_probe")
        guest.run("until grep -qs live /sys/class/nvme/*/state; do sleep 0.2; done")
        assert_healthy(guest, holdfast)
        fail_probe(guest)
        assert_critical(guest, holdfast, "none has started it since")
        saved = {file: guest.run(f"cat {file}") for file in LISTS}  # the guest has no root disk
        guest.pull(DRIVE_PORT)
    guest.reboot()
    for file, content in saved.items():
        guest.run(f"mkdir -p $(dirname {file}); echo {shlex.quote(content)} > {file}")
    with run_holdfast(guest, own_nats_server, Mode.GUARD, "lab", tmp_path) as holdfast:
        assert_critical(guest, holdfast, "had failed before a reboot")
        guest.plug(DRIVE_PORT, "nvme", serial="new")
        guest.run("until grep -qs live /sys/class/nvme/*/state; do sleep 0.2; done")
        guest.eventually(lambda: holdfast.run_json("status")[-1]["health"] == "healthy", "the new drive")
        assert_healthy(guest, holdfast)


def test_interface_that_its_driver_has_detached_is_reported_without_the_log(guest):
    interface = guest.run(f"ls /sys/bus/pci/devices/{NIC}/net")
    guest.run(f"/run/busybox ifconfig {interface} up")
    guest.inject_error(NIC, uncorrectable=MALFORMED_TLP)  # the other function has no callbacks
    guest.eventually(lambda: "recovery failed" in guest.dmesg(), "the end of the recovery")
    code, report = run_alone(guest, "audit --sysfs /sys/bus/pci/devices --json")
    assert (code, f"{interface} is detached" in report) == (7, True), report
