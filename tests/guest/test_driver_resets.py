"""Unbinds of pciehp beside a driver that resets its slot twice a second. `slot_guard` counts the collisions.

`ROUNDS=200` sets the number of holds and of takeovers, and `pytest -s` shows the counts.
"""

import asyncio
import os
import time
from collections import Counter
from contextlib import contextmanager

import pytest

import holdfast as api
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode

from .holdfast import run_holdfast
from .links import MODULES, LinkPorts, load_modules, set_parameters

ROUNDS = int(os.environ.get("ROUNDS", "20"))
MAX_COLLISIONS = max(2, ROUNDS // 50)
pytestmark = pytest.mark.timeout(600 + 30 * ROUNDS)
PORT, OTHER_PORT, CARD, OTHER_CARD = "0000:00:08.0", "0000:00:09.0", "0000:01:00.0", "0000:02:00.0"
DEVICES = (
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "i6300esb,bus=slot1",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2",
    "edu,bus=slot2",
)
PARAMETERS = "loglevel=2 nr_cpus=1"  # a second CPU can hit the breakpoints with which kprobes are installed
PAUSE_MS = 350  # a reset takes another 150 ms
PCIEHP, SERVICE = "/sys/bus/pci_express/drivers/pciehp", f"{PORT}:pcie004"
COUNTERS = {"unbinds": "slot_guard", "use_after_free": "slot_guard", "resets": "self_reset"}


@pytest.fixture(scope="module", autouse=True)
def _install_drivers(guest, kernel):
    LinkPorts(guest, kernel, PORT).enumerate()
    load_modules(guest, kernel, "self_reset", "slow_card", "slot_guard")
    guest.run(
        f"mkdir -p /lib/modules/$(uname -r) && cd /lib/modules/$(uname -r) && for name in self_reset slow_card; do "
        f"gzip < {kernel.build(MODULES)}/$name.ko > $name.ko.gz && echo $name.ko.gz: >> modules.dep; done"
    )


@contextmanager
def counting(guest, title):
    """Have the driver reset its slot during the block. Afterwards the dict has the counters."""
    counts, started = {}, time.monotonic()
    for name, module in COUNTERS.items():
        set_parameters(guest, module, **{name: 0})
    set_parameters(guest, "self_reset", pause_ms=PAUSE_MS)
    yield counts
    set_parameters(guest, "self_reset", pause_ms=0)
    counts |= {name: int(guest.run(f"cat /sys/module/{module}/parameters/{name}")) for name, module in COUNTERS.items()}
    print(f"\n{title}: {counts} in {time.monotonic() - started:.0f} s")  # noqa: T201
    assert counts["unbinds"] >= ROUNDS
    assert counts["resets"] > 0


@pytest.fixture(scope="class")
def guard(guest, nats_server, tmp_path_factory):
    with run_holdfast(guest, nats_server, Mode.GUARD, "guard", tmp_path_factory.mktemp("guard")) as running:
        yield running
        running.kill("kernel")
        running.kill("fabric")


def hold_repeatedly(running, drivers, *overrides):
    async def run():
        async with api.connect(url=running.url, host=running.host) as host:
            for _ in range(ROUNDS):
                async with host.hold(PORT, drivers=drivers, wait_s=60, override=overrides) as lease:
                    pass
                outcomes[lease.outcomes[CARD]] += 1

    outcomes = Counter()
    asyncio.run(run())
    return outcomes


class TestGuard:
    def test_doctor_and_dry_runs_name_the_card_and_no_other(self, guard):
        checks = guard.run("doctor")[1].splitlines()
        assert [line.split()[2] for line in checks if line.startswith("driver of")] == [CARD]
        assert "self_reset can reset" in guard.run("hold", CARD, "--drivers", "keep", "--dry-run")[1]
        assert "can reset" not in guard.run("hold", CARD, "--drivers", "unbind", "--dry-run")[1]
        assert "can reset" not in guard.run("hold", OTHER_CARD, "--drivers", "keep", "--dry-run")[1]

    @pytest.mark.parametrize("method", ["kernel", "bus"])
    def test_a_reset_unbinds_the_driver_before_pciehp(self, guest, guard, method):
        events = "/sys/kernel/tracing"
        guest.run(
            f"cd {events}; echo p:test/driver self_reset:remove >> kprobe_events; "
            "echo p:test/pciehp pciehp_remove >> kprobe_events; echo 1 > events/test/enable; : > trace"
        )
        code, output = guard.run("reset", CARD, "--method", method)
        order = guest.run(f"grep -oE '(driver|pciehp): ' {events}/trace").split()
        guest.run(f"cd {events}; echo 0 > events/test/enable; : > kprobe_events")
        assert (code, "rebound" in output, order) == (0, True, ["driver:", "pciehp:"]), output

    def test_a_driver_that_is_unbound_anyway_never_collides(self, guest, guard):
        with counting(guest, "--drivers unbind") as counts:
            outcomes = hold_repeatedly(guard, "unbind")
        assert (counts["use_after_free"], outcomes) == (0, {"rebound": ROUNDS})

    def test_a_driver_that_stays_bound_rarely_collides(self, guest, guard):
        with counting(guest, "--drivers keep") as counts:
            outcomes = hold_repeatedly(guard, "keep", "driver-resets")
        print(outcomes)  # noqa: T201
        assert counts["use_after_free"] <= MAX_COLLISIONS


def test_its_slot_stays_with_pciehp_by_default(guest, nats_server, tmp_path):
    with run_holdfast(guest, nats_server, Mode.PROTECT, "default", tmp_path) as running:
        running.wait_for_slots(OTHER_PORT)
        assert PORT in guest.pciehp_ports()
        assert f"add {PORT}=driver-resets to HOLDFAST_OVERRIDE" in " ".join(running.run("doctor")[1].split())
        assert running.run("hold", CARD, "--drivers", "keep", "--", "true")[0] == ExitCode.POLICY


def test_a_takeover_rarely_collides(guest, nats_server, tmp_path):
    config = f"/sys/bus/pci/devices/{CARD}/config"
    bind = (
        f"{{ dd bs=1 skip=255 count=0; read -r _; echo {SERVICE} > {PCIEHP}/bind; }} < {config}"  # between two resets
    )
    settings = {"HOLDFAST_OVERRIDE": f"{PORT}=driver-resets"}
    with (
        run_holdfast(guest, nats_server, Mode.PROTECT, "protect", tmp_path, (PORT,), settings),
        counting(guest, "takeovers") as counts,
    ):
        for _ in range(ROUNDS):
            guest.run(
                f"{bind}; while [ -e {PCIEHP}/{SERVICE} -o -e /sys/bus/pci/slots/1 ]; do sleep 0.2; done; sleep 0.3"
            )
    assert counts["use_after_free"] <= MAX_COLLISIONS
