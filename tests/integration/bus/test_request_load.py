"""The number of requests that services send and the size of replies, observed on the wire."""

import asyncio
from collections import Counter
from typing import Final

import nats
import pytest
from nats.aio.msg import Msg

from holdfast.services.laboratory.bench.rig import make_bench_topology, port_address_by_index
from holdfast.services.laboratory.stack import nats_server
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.protocol.events import EventType
from tests.integration.conftest import StartStack
from tests.integration.slots import wait_for_state

PORT: Final = "0000:00:02.0"
MAX_REQUESTS: Final = 16  # usually 8; 121 before port reads were batched
QUIET_S: Final = 1.0
RECORD_READS: Final = "$JS.API.STREAM.MSG.GET.>"
SMALL_PAYLOAD_CONFIG: Final = "max_payload: 48KB\n"  # 120 functions hit this as 2,500 hit the default


async def test_surprise_removal_costs_hotplug_few_requests(start_stack: StartStack) -> None:
    """This counts reads of registers, leases and journals, also if a containment and its recovery intervene."""
    no_poll_in_between = {"HOLDFAST_RECONCILE_S": "600"}
    bench = await start_stack((DATA_DIRECTORY / "lab.toml").read_text(), environment=no_poll_in_between)
    requests: list[tuple[str, str]] = []

    async def on_message(message: Msg) -> None:
        requests.append((message.subject, message.reply.rpartition(".")[0]))

    client = await nats.connect(bench.stack.url)
    for subject in (f"pcie.{bench.host}.fabric.>", f"pcie.{bench.host}.urgent.>", RECORD_READS):
        await client.subscribe(subject, cb=on_message)
    await client.flush()
    await bench.inject("remove", PORT)
    await wait_for_state(bench, PORT, "off")

    def count_hotplug_requests() -> Counter[str]:
        # Only hotplug may use these.
        hotplug_inboxes = {inbox for subject, inbox in requests if ".fabric.hotplug." in subject}
        kinds = (subject.rpartition(".")[2] for subject, inbox in requests if inbox in hotplug_inboxes)
        return Counter(kind for kind in kinds if kind in {"look", "read", "leases", "KV_PCIE"})

    async def is_quiet() -> bool | None:
        before = count_hotplug_requests()
        await asyncio.sleep(QUIET_S)
        return count_hotplug_requests() == before or None

    await bench.eventually(is_quiet, "nothing left to ask")
    await client.close()
    counts = count_hotplug_requests()
    assert counts["look"] > 0
    assert counts.total() <= MAX_REQUESTS, counts


async def test_host_larger_than_max_payload_starts_recovers_and_replies(
    start_stack: StartStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nats_server, "_CONFIG_TEMPLATE", nats_server._CONFIG_TEMPLATE + SMALL_PAYLOAD_CONFIG)
    bench = await start_stack(make_bench_topology(64))
    await bench.inject("dpc", port_address_by_index(1), reason="uncorrectable")
    await bench.wait_event(EventType.RECOVERY_CLOSED, port_address_by_index(1))
    for command in ("status", "doctor", "audit"):
        result = await bench.stack.run_command(command)
        assert result.exit_code == 0, result.output
