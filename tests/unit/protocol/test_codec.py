"""Messages are decoded from msgpack and JSON alike. Any other input gives a clear error."""

import json

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast import __version__
from holdfast.services.machine.topology.specs import DriverSpec
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import (
    ProtocolError,
    Reason,
    Refused,
    ServiceRequest,
    VersionError,
    decode,
    encode,
    fabric,
    from_builtins,
    is_json,
    requests,
)
from holdfast.shared.protocol.routes import HUMAN_USERS, ROUTES

PORT = Address.parse("0000:3b:00.0")
OPEN = fabric.Open(id="r-1", port=PORT, priority=fabric.Priority.RECOVERY, cause="dpc", holder="coordinator-1")


@pytest.mark.parametrize("as_json", [False, True])
def test_message_round_trips_in_msgpack_and_json(as_json: bool) -> None:
    data = encode(OPEN, as_json=as_json)
    assert is_json(data) is as_json
    assert decode(data, fabric.Open) == OPEN


def test_any_msgpack_library_can_read_what_we_send() -> None:
    assert msgpack.unpackb(encode(OPEN))["port"] == "0000:3b:00.0"


def test_version_is_optional_and_short_addresses_are_accepted() -> None:
    message: requests.Inject = decode(b' {"what": "remove", "target": "3b:00.0"}', requests.Inject)
    assert message.target == PORT


def test_refusal_is_distinguished_from_a_reply_by_its_tag() -> None:
    refusal = Refused(reason=Reason.LEASE_CONFLICT, message="recovery r-1 holds 0000:3b:00.0")
    assert decode(encode(refusal), fabric.OpenReply) == refusal


@pytest.mark.parametrize(
    ("data", "names"),
    [
        (b"{", "JSON"),
        (b"\xc1", "msgpack"),
        (b"", "msgpack"),
        (b'{"what": "remove", "target": "nonsense"}', "'nonsense' is not a PCI address"),
        (b'{"what": "explode", "target": "3b:00.0"}', "explode"),
        (b'{"what": "remove"}', "target"),
        (b'{"what": "remove", "target": "3b:00.0", "spede": 1}', "spede"),
        (b'{"what": "remove", "target": 7}', "7 is not a PCI address"),
        (b'{"what": "remove", "target": "\xff\xfe"}', "JSON"),
        (b'{"spede": ' + b"[" * 10_000 + b"]" * 10_000 + b"}", "recursion|spede"),  # the stack's size decides
        (b"\x91" * 10_000 + b"\x00", "msgpack|Expected `object`"),  # the stack's size decides
        (b"\x81\xa5spede" + b"\x91" * 10_000 + b"\x00", "recursion|spede"),  # the stack's size decides
    ],
)
def test_a_malformed_message_names_what_is_wrong(data: bytes, names: str) -> None:
    with pytest.raises(ProtocolError, match=names):
        decode(data, requests.Inject)


def test_service_ignores_a_field_from_a_later_release() -> None:
    later = {**msgpack.unpackb(encode(OPEN)), "since_then": {"nested": True}}
    assert decode(msgpack.packb(later), fabric.Open) == OPEN


def test_a_reason_of_a_later_release_is_still_a_refusal() -> None:
    refusal = msgpack.packb({"type": "refused", "reason": "full_moon", "message": "wait for daylight"})
    assert decode(refusal, fabric.OpenReply) == Refused(reason=Reason.POLICY, message="wait for daylight")


def test_mistyped_field_in_an_operator_request_is_rejected() -> None:
    mistyped = {"function": "3b:00.0", "domian": True}
    message = "unknown field `domian`; did you mean `domain`"
    with pytest.raises(ProtocolError, match=message):
        decode(json.dumps(mistyped).encode(), requests.Reset)
    with pytest.raises(ProtocolError, match=message):
        from_builtins(mistyped, requests.Reset)


def test_unknown_version_error_names_the_supported_version() -> None:
    with pytest.raises(VersionError, match="version 2 is not supported; send version 1"):
        decode(json.dumps({"what": "remove", "target": "3b:00.0", "v": 2}).encode(), requests.Inject)


@given(st.binary(max_size=200))
def test_p9_arbitrary_bytes_raise_only_protocol_error(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode(data, fabric.Execute)


def test_msgpack_request_may_have_a_field_of_the_senders_own():
    data = msgpack.packb({"function": "3b:00.0", "trace_id": "7", "request_id": 1})
    assert decode(data, requests.Reset, strict=True) == requests.Reset(function=PORT)


@pytest.mark.parametrize(
    ("message_type", "fields"),
    [
        (requests.Reset, {"function": "3b:00.0", "methd": "flr"}),
        (requests.Reset, {"function": "3b:00.0", "reset_method": "flr"}),
        (requests.Reset, {"function": "3b:00.0", "whole_subtree": True}),
        (requests.Inject, {"what": "remove", "target": "3b:00.0", "trace_id": "7"}),
    ],
)
def test_msgpack_request_with_a_typo_and_an_injection_with_any_extra_field_are_refused(message_type, fields):
    with pytest.raises(ProtocolError, match="unknown field"):
        decode(msgpack.packb(fields), message_type, strict=True)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "x", "slot_reset": "banana"}, "`slot_reset`: unknown value `banana`; valid names: .*need_reset"),
        ({"name": "x", "never": ["probes"]}, r"`never\[0\]`: unknown value `probes`; .*slot_reset"),
        ({"name": "x", "slot_rest": "none"}, "unknown field `slot_rest`; did you mean `slot_reset`"),
        ({"name": 3}, "`name`: give text"),
        ({"name": "x", "delay_s": "soon"}, "`delay_s`: give a number or a table"),
        ({}, "the field `name` is missing"),
    ],
)
def test_invalid_table_is_described_with_the_valid_choices(fields, message):
    with pytest.raises(ProtocolError, match=f"^{message}"):
        from_builtins(fields, DriverSpec)


@pytest.mark.parametrize("wrong", ["device", "bdf", "address", "slot"])
@pytest.mark.parametrize(
    ("kind", "right"), [(requests.InjectRequest, "target"), (requests.Reset, "function"), (requests.Hold, "port")]
)
def test_a_wrong_name_for_the_device_gets_the_right_one(kind, wrong, right):
    with pytest.raises(ProtocolError, match=f"did you mean `{right}`"):
        decode(json.dumps({wrong: "03:00.0"}).encode(), kind)
    with pytest.raises(ProtocolError, match=f"`{right}`"):
        decode(msgpack.packb({wrong: "03:00.0"}), kind, strict=True)


def test_the_python_name_of_a_field_gets_its_name_on_the_wire():
    with pytest.raises(ProtocolError, match="did you mean `domain`"):
        decode(b'{"function": "03:00.0", "whole_subtree": true}', requests.Reset)


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize(
    ("request_", "sender"),
    [
        (fabric.Heartbeat(token=1, v=1, release=""), "an earlier release"),
        (fabric.Heartbeat(token=1, release="99.0.0"), "release '99.0.0'"),
        (fabric.ListLeases(v=2, release="99.0.0"), "release '99.0.0'"),
    ],
)
def test_a_service_of_another_release_is_refused_by_name(request_, sender, as_json):
    with pytest.raises(VersionError, match=f"the sender runs {sender}, and the receiver runs {__version__}; restart"):
        decode(encode(request_, as_json=as_json), type(request_))


def test_every_request_that_no_person_may_send_names_its_release():
    internal = (
        route for route in ROUTES if route.reply is not None and not (route.senders | route.receivers) & HUMAN_USERS
    )
    assert [route.name for route in internal if not issubclass(route.message, ServiceRequest)] == []


@pytest.mark.parametrize("field", ["holder", "command"])
def test_text_of_a_hold_stays_on_its_line_and_has_a_limit(field):
    def decode_hold(text):
        fields = {"port": "00:01.0", "holder": "a", "client": "a" * 64, field: text}
        return decode(json.dumps(fields).encode(), requests.Hold)

    assert getattr(decode_hold("a\nforged"), field) == "a\\nforged"
    with pytest.raises(ProtocolError, match="200"):
        decode_hold("a" * 201)
