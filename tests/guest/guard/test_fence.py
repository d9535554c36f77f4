"""A card is removed and rescanned while the fabric is stopped in a reset. Nothing reaches the new device (P12)."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast.shared.base.errors import ExitCode
from tests.guest.slots import CARD_1, SLOT_1

pytestmark = pytest.mark.timeout(900)
_TRACING = "/sys/kernel/tracing"
_PROBE = "p:fence/write pci_write_config name=+0(+0($arg2)):string offset=$arg5:u32"
_BRIDGE_CONTROL = 0x3E
# Before each of them, the fabric has made all its other checks.
STOPS = {
    "before the reset": "ledger.step_done:stop",
    "before the restore": "ledger.step_done:stop@2",
}


@pytest.fixture(scope="module")
def read_writes(guest):
    """Each call returns the function and offset of every config write from user space since the last one."""
    guest.run(f"mountpoint -q {_TRACING} || mount -t tracefs none {_TRACING}")
    guest.run(f"echo '{_PROBE}' >> {_TRACING}/kprobe_events && echo 1 > {_TRACING}/events/fence/enable")

    def read():
        trace = guest.run(f"cat {_TRACING}/trace; : > {_TRACING}/trace")
        return [(name, int(offset)) for name, offset in re.findall(r'name="(\S+)" offset=(\d+)', trace)]

    return read


@pytest.mark.parametrize("moment", STOPS)
def test_p12_nothing_is_written_to_a_card_that_was_enumerated_again(guest, holdfast, read_writes, moment):
    holdfast.kill("fabric")
    holdfast.start("fabric", failpoints=STOPS[moment])
    state = f"grep State: /proc/{holdfast.pid('fabric')}/status"
    with ThreadPoolExecutor() as pool:
        reset = pool.submit(holdfast.run, "reset", CARD_1, "--method", "bus", "--yes")
        guest.eventually(lambda: "stopped" in guest.run(state), "the failpoint")
        assert read_writes(), "the probe sees the fabric's writes"
        guest.run(f"cd /sys/bus/pci/devices; echo 1 > {CARD_1}/remove; echo 1 > {SLOT_1}/rescan")
        device = guest.inode(CARD_1)
        holdfast.thaw("fabric")
        code, output = reset.result()

    writes = read_writes()
    assert writes, "the port is unmasked"
    assert CARD_1 not in dict(writes)
    assert (SLOT_1, _BRIDGE_CONTROL) not in writes
    assert (guest.inode(CARD_1), guest.driver(CARD_1)) == (device, "e1000e")
    assert guest.service_driver(f"{SLOT_1}:pcie004") == "pciehp"
    if moment == "before the reset":
        assert (code, "repeat the reset" in output) == (ExitCode.FAILED, True), output
    else:
        assert (code, f"{CARD_1} rebound" in output) == (ExitCode.OK, True), output


def test_an_open_config_file_does_not_reach_the_next_device(guest):
    directory = f"/sys/bus/pci/devices/{CARD_1}"
    script = (
        f"exec 3<> {directory}/config; echo 1 > {directory}/remove; echo 1 > /sys/bus/pci/devices/{SLOT_1}/rescan; "
        "printf x | dd bs=1 2>&1 >&3 || true"
    )
    assert "No such device" in guest.run(script)
