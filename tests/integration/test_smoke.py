"""One recovery and one hold on real processes and a real NATS server. `make test` runs no other test of that kind."""

import shlex
import sys

import pytest

from holdfast.shared.protocol.events import EventType
from tests.integration.cli import Cli
from tests.integration.invariants import assert_kept, verdicts, wait_for_single_lease
from tests.simulated import on_processes

pytestmark = [on_processes("session"), pytest.mark.smoke]


async def test_p3_contained_card_is_recovered_and_kept(bench):
    port, since = "0000:00:01.0", bench.mark()
    async with assert_kept(bench, port, resets=True):
        await bench.inject("dpc", port)
        started = await bench.wait_event(EventType.RECOVERY_STARTED, port, since=since)
        assert verdicts(await bench.wait_closed(port, started.lease)) == {"0000:01:00.0": "kept"}


async def test_p3_link_flap_under_hold_keeps_device_and_passes_exit_code(bench):
    port, since = "0000:00:0d.0", bench.mark()
    async with assert_kept(bench, port, resets=False):
        flap = (
            f"{shlex.quote(sys.executable)} -m services.console inject link_flap {port} --for 0.3 && sleep 0.6; exit 5"
        )
        assert (await Cli(bench).run("hold", port, "--", "sh", "-c", flap))[0] == 5
    lease = await wait_for_single_lease(bench, since, port)
    assert (lease.data["rank"], lease.data["reach"]) == ("hold", "reset")
    drained = await bench.wait_event(EventType.LEASE_UNMASKED, port, since=since, lease=lease.lease)
    assert drained.data["cleared"], "the flap latched nothing: it was no test"
