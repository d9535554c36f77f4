"""On a real kernel, a hold reads as much config space with many functions as with few; `pytest -s` shows the counts.

Kprobes count the accessors that sysfs calls for each read, so the count does not depend on Holdfast's own code.
"""

import time
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from .conftest import SLOTS
from .guest import Guest
from .holdfast import Holdfast
from .slots import CARD_1

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.GUARD
SETTINGS: Final = {"HOLDFAST_RECONCILE_S": "3000"}  # the periodic comparison of the whole host is no part of a hold
_EXTRA_PORTS: Final = range(0x10, 0x18)  # device numbers; each has a card with eight functions
DEVICES: Final = (
    *SLOTS,
    *(f"pcie-root-port,id=extra{port},addr={port:#x},chassis={port},slot={port}" for port in _EXTRA_PORTS),
    *(
        f"pci-testdev,bus=extra{port},addr=0.{function},multifunction=on"
        for port in _EXTRA_PORTS
        for function in range(8)
    ),
)
_TRACING: Final = "/sys/kernel/tracing"
_QUIET_S: Final = 3.0


def settled_reads(guest: Guest) -> int:
    """Return the number of config reads so far, once it has stopped growing."""
    before = None
    while True:
        count = sum(int(line.split()[1]) for line in guest.run(f"cat {_TRACING}/kprobe_profile").splitlines())
        if count == before:
            return count
        before = count
        time.sleep(_QUIET_S)


def count_hold_reads(guest: Guest, holdfast: Holdfast) -> int:
    before = settled_reads(guest)
    code, output = holdfast.run("hold", CARD_1, "--drivers", "unbind", "--wait", "60", "--", "true")
    assert code == 0, f"{output}\n{holdfast.log('fabric')[-4000:]}"
    return settled_reads(guest) - before


def test_the_config_reads_of_a_hold_do_not_grow_with_the_host(guest: Guest, holdfast: Holdfast) -> None:
    for width in ("byte", "word", "dword"):
        guest.run(f"echo 'p:config/{width} pci_user_read_config_{width}' >> {_TRACING}/kprobe_events")
    guest.run(f"echo 1 > {_TRACING}/events/config/enable")

    many_functions, many_reads = len(guest.functions()), count_hold_reads(guest, holdfast)
    for port in _EXTRA_PORTS:
        guest.run(f"echo 1 > /sys/bus/pci/devices/0000:00:{port:02x}.0/remove")
    few_functions, few_reads = len(guest.functions()), count_hold_reads(guest, holdfast)

    print(f"config reads: {few_reads} with {few_functions} functions, {many_reads} with {many_functions}")  # noqa: T201
    assert many_functions > 6 * few_functions
    assert 0 < many_reads <= 1.2 * few_reads
