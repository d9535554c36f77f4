"""Clients written for the previous release can still send their requests and read the replies."""

import json
from collections.abc import Callable
from typing import Any, Final

import msgpack
import pytest

from holdfast.services.console import asyncapi
from holdfast.shared.pcie import Topology
from holdfast.shared.protocol import decode, encode, subjects, to_builtins
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType
from holdfast.shared.protocol.fabric import HostTopology, LeaseList
from holdfast.shared.protocol.records import Device, OwnershipRecord, RecoveryRecord
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.cli import Cli
from tests.integration.raw_client import raw_client_for
from tests.releases.stored_files import contains
from tests.side_by_side.conversation import DRIVE, TOPOLOGY, decode_untyped, send_requests
from tests.side_by_side.recorded import RELEASES, StoredMessage, find_incompatibilities, load_recording, schema_fields
from tests.simulated import simulated

RECORD_TYPES: Final = {"owner": OwnershipRecord, "recovery": RecoveryRecord, "device": Device}
CURRENT_FIELDS: Final = schema_fields(asyncapi.build_document())
# These two served only the hotplug service.
_REMOVED: Final = {"LeaseList.passthrough", "RetiredLease.cacheable"}
# Their schema allows null now, which is never sent, because an event omits its defaults.
_NULLABLE: Final = {
    "RecoveryProgress.exit_code",
    *(f"RecoveryStarted.{name}" for name in ("command", "escalation", "step")),
}

bench = simulated_stack_fixture(TOPOLOGY)


def stored_type(stored: StoredMessage) -> Any:
    """Return the type of a stored message."""
    key = stored.subject.removeprefix(subjects.KV_SUBJECT_PREFIX)
    return Event if key == stored.subject else RECORD_TYPES[key.partition(".")[0]]


@simulated()
@pytest.mark.parametrize("release", RELEASES)
async def test_every_recorded_request_gets_a_compatible_reply(bench: Bench, release: str) -> None:
    """The log level request is left out, because in-process services do not serve it."""
    exchanges = tuple(item for item in load_recording(release).asked if item.subject.startswith("pcie."))
    for before, now in zip(exchanges, await send_requests(bench, exchanges), strict=True):
        old, new = decode_untyped(before.answer), decode_untyped(now.answer)
        assert new["type"] == old["type"], (now.subject, now.request, new)
        assert not [text for text in find_incompatibilities(old, new) if "cacheable" not in text], now.subject


@simulated()
@pytest.mark.parametrize("pack", [lambda asked: json.dumps(asked).encode(), msgpack.packb], ids=["json", "msgpack"])
async def test_legacy_dry_run_flag_causes_no_reset(bench: Bench, pack: Callable[[Any], bytes]) -> None:
    async with raw_client_for(bench) as client:
        reply = await client.request("pcie.lab.reset", pack({"function": DRIVE, "dry_run": True}))
    assert reply is not None
    assert decode_untyped(reply)["type"] == "planned"
    leases = await bench.leases()
    assert (leases.leases, leases.retired) == ((), ())


@simulated()
async def test_event_of_a_later_release_is_skipped_with_a_warning(bench: Bench) -> None:
    document = decode_untyped(encode(await bench.wait_event(EventType.DEVICE_ADDED))) | {"what": "device.retimed"}
    async with raw_client_for(bench) as later:
        await later.publish("pcie.lab.0000-01-00-0.device.added", msgpack.packb(document))
    code, out, err = await Cli(bench).run("history", "--verbose")
    assert (code, len(out.splitlines())) == (0, len(bench.events()))
    assert "a newer release" in err


@pytest.mark.parametrize("release", RELEASES)
def test_no_recorded_field_or_enum_value_is_removed(release: str) -> None:
    for name, old in load_recording(release).fields.items():
        gone = {field: kind for field, kind in old.items() if CURRENT_FIELDS[name].get(field, "gone") != kind}
        assert {f"{name}.{field}" for field in gone} <= _REMOVED | _NULLABLE, (
            f"{name}: programs of {release} send or read {gone}"
        )


@pytest.mark.parametrize("release", RELEASES)
def test_stored_messages_open_whole(release: str) -> None:
    for item in load_recording(release).stored:
        message = decode(item.message, stored_type(item))
        stored = decode_untyped(item.message)
        stored.get("details", {}).pop("prepares", None)  # always empty, and never read
        assert contains(decode_untyped(encode(message)), stored), item.subject
        if isinstance(message, Event):
            data = message.read(EVENT_DATA_CLASSES[message.what])
            assert data is not None, item.subject
            assert contains(json.loads(json.dumps(to_builtins(data))), message.data), item.subject


def test_a_reply_omits_the_fields_whose_presence_alone_has_a_meaning() -> None:
    """A service of the previous release reads as a viewer does, and would take an empty reason for a removal."""
    assert not {"takeover_id", "watchdog_removal", "is_card_kept"} & to_builtins(LeaseList(leases=())).keys()
    assert "version" not in to_builtins(HostTopology(topology=Topology()))
