"""Every request that `routes` allows human users to send, in its minimal and full form, and the replies to them."""

import json
from typing import Any, Final

import msgpack
import msgspec

from holdfast.shared.protocol import is_json, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import hash_client_key
from tests.integration.bench import Bench
from tests.integration.raw_client import raw_client_for
from tests.topologies import card, port

PORT: Final = "0000:00:01.0"
DRIVE: Final = "0000:01:00.0"
TOPOLOGY: Final = port(1, dpc=True, slot={"number": 1, "power_controller": True, "button": True, "mrl": True}) + card(
    1, flr=True
)
_KEY: Final = "a key of the client's own"
_CLIENT: Final = hash_client_key(_KEY)
_LEASE: Final = "LEASE"  # placeholder for the most recent hold's lease ID
INSTANCE: Final = "dpc-1"  # the instance whose log level is set
_VENDOR: Final = {"verb": "read", "function": DRIVE, "offset": 0, "width": 2}
_SLOT: Final = "0000-00-01-0.slot"


class Exchange(msgspec.Struct, frozen=True, omit_defaults=True):
    """One request and its reply. The next request waits for an event of type `then`."""

    subject: str
    request: bytes
    then: EventType | None = None
    answer: bytes = b""


_REQUESTS: Final[tuple[tuple[str, dict[str, Any], EventType | None], ...]] = (
    ("fabric.topology", {}, None),
    ("fabric.read", {"operations": [_VENDOR]}, None),
    ("fabric.look", {"port": PORT, "operations": [_VENDOR]}, None),
    ("fabric.dump", {"function": DRIVE}, None),
    ("fabric.leases", {}, None),
    ("plan", {"function": DRIVE}, None),
    ("plan", {"function": DRIVE, "method": "bus", "domain": True}, None),
    ("reset", {"function": DRIVE}, EventType.RECOVERY_CLOSED),
    (
        "reset",
        {"function": DRIVE, "method": "bus", "domain": True, "lease": None, "despite": ["open"]},
        EventType.RECOVERY_CLOSED,
    ),
    ("hold", {"port": PORT, "client": _CLIENT}, None),
    ("fabric.operator.beat", {"lease": _LEASE, "key": _KEY}, None),
    ("fabric.leases", {"port": PORT}, None),
    ("reset", {"function": DRIVE, "lease": _LEASE, "key": _KEY}, EventType.RECOVERY_CLOSED),
    ("release", {"lease": _LEASE, "key": _KEY}, EventType.RECOVERY_CLOSED),
    (
        "hold",
        {
            "port": PORT, "client": _CLIENT, "holder": "fwupd", "accept": ["revision"], "quiet_errors": True,
            "drivers": "keep", "despite": ["open"],
        },
        None,
    ),
    ("break", {"lease": _LEASE, "by": "somebody"}, EventType.RECOVERY_BROKEN),
    ("release", {"lease": _LEASE, "key": _KEY}, EventType.RECOVERY_CLOSED),
    ("repair", {"port": PORT, "by": "somebody"}, EventType.RECOVERY_CLOSED),
    ("lift", {"port": PORT, "by": "somebody"}, None),
    (f"{_SLOT}.status", {}, None),
    (f"{_SLOT}.power_off", {}, EventType.DEVICE_REMOVED),
    (f"{_SLOT}.power_on", {}, EventType.DEVICE_ADDED),
    ("inject", {"what": "remove", "target": PORT}, EventType.DEVICE_REMOVED),
    ("inject", {"what": "insert", "target": PORT, "card": {"0": {"revision": 2}}}, EventType.DEVICE_ADDED),
    ("inject", {"what": "button", "target": PORT}, EventType.SLOT_BUTTON),
    ("inject", {"what": "button", "target": PORT}, EventType.SLOT_CHANGED),  # the second press cancels the first
    ("inject", {"what": "mrl", "target": PORT, "state": True}, EventType.SLOT_LATCH),
    ("inject", {"what": "mrl", "target": PORT, "state": False}, EventType.SLOT_LATCH),
    (
        "inject",
        {"what": "error", "target": DRIVE, "names": ["RxErr"], "after_s": 0.0, "count": 2},
        EventType.ERROR_CORRECTABLE,
    ),
    (
        "inject",
        {"what": "error", "target": DRIVE, "names": ["CmpltTO"], "severity": "nonfatal"},
        EventType.RECOVERY_CLOSED,
    ),
    ("inject", {"what": "dpc", "target": PORT, "reason": "uncorrectable"}, EventType.RECOVERY_CLOSED),
)  # fmt: skip
_LOG_LEVEL_REQUEST: Final = (subjects.log_level("dpc", INSTANCE), {"level": "info"}, None)


def all_requests() -> tuple[Exchange, ...]:
    """Return every request, first as JSON and then as msgpack."""
    rows = (*((f"pcie.lab.{name}", body, then) for name, body, then in _REQUESTS), _LOG_LEVEL_REQUEST)
    return tuple(Exchange(subject, pack(body), then) for pack in (_json, msgpack.packb) for subject, body, then in rows)


async def send_requests(bench: Bench, exchanges: tuple[Exchange, ...]) -> tuple[Exchange, ...]:
    """Send the requests in order, and return them with their replies."""
    completed, lease = [], ""
    async with raw_client_for(bench) as client:
        for exchange in exchanges:
            since = bench.mark()
            pack = _json if is_json(exchange.request) else msgpack.packb
            request = exchange.request.replace(pack(_LEASE), pack(lease))
            reply = await client.request(exchange.subject, request)
            assert reply is not None, f"{exchange.subject}: nobody answers"
            if exchange.subject.endswith(".hold"):
                lease = decode_untyped(reply)["lease"]
            if exchange.then is not None:
                await bench.wait_event(exchange.then, since=since)
            completed.append(msgspec.structs.replace(exchange, answer=reply))
    return tuple(completed)


def decode_untyped(message: bytes) -> dict[str, Any]:
    """Decode a message as a client does that does not know our types."""
    document: dict[str, Any] = json.loads(message) if is_json(message) else msgpack.unpackb(message)
    return document


def _json(value: Any) -> bytes:
    return json.dumps(value).encode()
