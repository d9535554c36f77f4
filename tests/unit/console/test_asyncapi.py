"""The AsyncAPI document describes exactly the rows of ROUTES, and the committed copy is up to date."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Final, get_args

import msgspec
import pytest

from holdfast.services.console import asyncapi
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol import CHUNK_CURSOR_HEADER, REQUEST_TIMEOUT_HEADER, Message, ServiceRequest
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.released_names import RELEASED_NAMES, released_name
from holdfast.shared.protocol.requests import Accepted
from holdfast.shared.protocol.routes import CALLBACK_ROUTE, HUMAN_USERS, ROUTES, Route, User

ROOT: Final = Path(__file__).parents[3]
COMMITTED: Final = ROOT / "deploy" / "asyncapi.json"
REGENERATE_COMMAND: Final = "holdfast asyncapi --output deploy/asyncapi.json"

DOCUMENT: Final = asyncapi.build_document()
CHANNELS: Final = DOCUMENT["channels"]
OPERATIONS: Final = DOCUMENT["operations"]


def differs_from_committed(generated: str) -> bool:
    """Return whether the text differs from the committed copy."""
    return generated != COMMITTED.read_text(encoding="utf-8")


def resolve(reference: dict[str, str]) -> Any:
    """Follow a reference within the document."""
    node: Any = DOCUMENT
    for part in reference["$ref"].removeprefix("#/").split("/"):
        node = node[part]
    return node


# --- Drift ---


def test_committed_copy_is_up_to_date() -> None:
    assert not differs_from_committed(asyncapi.render_document()), (
        f"deploy/asyncapi.json is not of this tree; renew it: {REGENERATE_COMMAND}"
    )


class OtherOpen(Message, frozen=True):
    """A different request to open a lease."""

    id: str
    port: int


def routes_with_change(**fields: Any) -> tuple[Route, ...]:
    """Return the route table with these fields of the coordinator's `open` route changed."""
    return tuple(
        msgspec.structs.replace(route, **fields) if route.name == "fabric.coordinator.open" else route
        for route in ROUTES
    )


@pytest.mark.parametrize(
    "fields",
    [
        {"message": OtherOpen},
        {"reply": Accepted},
        {"subject": "pcie.{host}.fabric.coordinator.take"},
        {"description": "Take it."},
        {"senders": frozenset({User.VIEWER})},
        {"receivers": frozenset({User.MACHINE})},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_changed_route_is_detected(fields: dict[str, Any]) -> None:
    assert differs_from_committed(asyncapi.render_document(routes_with_change(**fields)))


def test_changed_field_type_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The field names are unchanged, so only the schema shows the difference."""
    (row,) = [route for route in ROUTES if route.name == "fabric.coordinator.open"]
    fields = [
        (field.encode_name, int if field.name == "holder" else field.type, field.default)
        if field.default is not msgspec.NODEFAULT
        else (field.encode_name, int if field.name == "holder" else field.type)
        for field in msgspec.structs.fields(row.message)
        if field.name not in {"v", "release", "incarnations"}
    ]
    other = msgspec.defstruct("Open", fields, bases=(ServiceRequest,), frozen=True, kw_only=True)
    monkeypatch.setattr(other, "__doc__", row.message.__doc__)
    generated = asyncapi.build_document(tuple(
        msgspec.structs.replace(route, message=other) if route.message is row.message else route for route in ROUTES
    ))  # fmt: skip
    before, after = (version["components"]["schemas"]["Open"]["properties"] for version in (DOCUMENT, generated))
    assert {name for name in before if before[name] != after.get(name, before[name])} == {"holder"}


def test_added_or_removed_route_is_detected() -> None:
    assert differs_from_committed(asyncapi.render_document(ROUTES[1:]))
    assert differs_from_committed(
        asyncapi.render_document((*ROUTES, msgspec.structs.replace(ROUTES[0], name="another")))
    )


@pytest.mark.parametrize("seed", ["0", "1"])
def test_output_does_not_depend_on_the_hash_seed(seed: str) -> None:
    """The users of a route are a set, whose order depends on the hash seed."""
    generated = subprocess.run(
        [sys.executable, "-m", "services.console", "asyncapi"],
        env={**os.environ, "PYTHONHASHSEED": seed}, cwd=ROOT, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert generated.stdout == asyncapi.render_document()


def test_a_file_that_cannot_be_written_is_a_usage_error(tmp_path: Path) -> None:
    file = tmp_path / "nowhere" / "asyncapi.json"
    generated = subprocess.run(
        [sys.executable, "-m", "services.console", "asyncapi", "--output", str(file)],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert generated.returncode == ExitCode.USAGE
    assert generated.stderr == f"holdfast: {file} cannot be written: No such file or directory\n"


# --- Channels ---


def test_every_row_is_a_channel_with_its_subject_and_its_messages() -> None:
    for route in ROUTES:
        channel = CHANNELS[route.name]
        assert channel["address"] == route.subject
        assert channel["description"] == route.description
        assert channel["x-senders"] == sorted(route.senders)
        assert channel["x-takers"] == sorted(route.receivers)
        titles = {resolve(message)["title"] for message in channel["messages"].values()}
        assert titles == {route.name.removeprefix("fact.") if route.message is Event else released_name(route.message)}


def test_the_inbox_is_the_only_channel_without_a_route() -> None:
    assert set(CHANNELS) - {route.name for route in ROUTES} == {"reply"}
    assert CHANNELS["reply"]["address"] is None


def test_every_variable_of_a_subject_is_described() -> None:
    for route in ROUTES:
        parameters = CHANNELS[route.name].get("parameters", {})
        assert set(parameters) == set(re.findall(r"\{(\w+)\}", route.subject)), route.name
        assert all(resolve(parameter)["description"] for parameter in parameters.values())


# --- Operations ---


def test_operation_direction_follows_the_users_of_the_route() -> None:
    for route in ROUTES:
        actions = {action for action in ("send", "receive") if f"{action}.{route.name}" in OPERATIONS}
        between_services = not (route.senders | route.receivers) & HUMAN_USERS  # these have both
        assert ("receive" in actions) is (between_services or bool(route.senders & HUMAN_USERS)), route.name
        assert ("send" in actions) is (between_services or bool(route.receivers & HUMAN_USERS)), route.name


def test_every_operation_belongs_to_a_route() -> None:
    named = {f"{action}.{route.name}" for route in ROUTES for action in ("send", "receive")}
    assert set(OPERATIONS) <= named
    assert all(operation["action"] == name.partition(".")[0] for name, operation in OPERATIONS.items())


def test_request_lists_all_replies_and_notification_lists_none() -> None:
    rows = {route.name: route for route in ROUTES}
    for name, operation in OPERATIONS.items():
        reply = rows[name.partition(".")[2]].reply
        assert ("reply" in operation) is (reply is not None), name
        if reply is not None and rows[name.partition(".")[2]] is not CALLBACK_ROUTE:  # a user's driver cannot refuse
            reply_titles = {resolve(resolve(reference))["title"] for reference in operation["reply"]["messages"]}
            assert reply_titles == {released_name(kind) for kind in get_args(reply)}, name
            assert "Refused" in reply_titles


# --- Messages ---


def test_only_requests_and_replies_may_be_json() -> None:
    for route in ROUTES:
        kinds = {resolve(message)["contentType"] for message in CHANNELS[route.name]["messages"].values()}
        assert kinds == {"application/msgpack"} | (set() if route.reply is None else {"application/json"}), route.name


def test_event_schema_has_its_type_and_payload() -> None:
    for event_type in EventType:
        (message,) = CHANNELS[f"fact.{event_type}"]["messages"].values()
        common, specific = resolve(message)["payload"]["allOf"]
        assert set(resolve(common)["required"]) == {"what", "host", "port", "service", "seq", "at"}
        assert specific["properties"]["what"] == {"const": event_type}
        assert resolve(specific["properties"]["data"])["properties"], event_type


def test_every_message_and_every_schema_is_used_and_none_is_missing() -> None:
    text = asyncapi.render_document()
    for kind in ("messages", "schemas", "parameters"):
        used = set(re.findall(rf'"#/components/{kind}/([^"]+)"', text))
        assert used == set(DOCUMENT["components"][kind])


def test_request_headers_are_documented() -> None:
    assert set(DOCUMENT["components"]["schemas"]["RequestHeaders"]["properties"]) == {
        REQUEST_TIMEOUT_HEADER,
        CHUNK_CURSOR_HEADER,
    }


def test_messages_have_the_current_protocol_version() -> None:
    versions = [
        schema["properties"]["v"] for schema in DOCUMENT["components"]["schemas"].values()
        if "v" in schema.get("properties", {})
    ]  # fmt: skip
    assert {version["const"] for version in versions} == {1, 2}
    schemas = DOCUMENT["components"]["schemas"]
    for route in (route for route in ROUTES if route.reply is not None):
        expected = 1 if (route.senders | route.receivers) & HUMAN_USERS else 2
        assert schemas[released_name(route.message)]["properties"]["v"]["const"] == expected, route.name


def test_only_requests_forbid_unknown_fields() -> None:
    schemas = DOCUMENT["components"]["schemas"]
    assert schemas["Reset"]["additionalProperties"] is False
    assert not {"additionalProperties"} & {*schemas["Accepted"], *schemas["Fact"]}


def test_integer_enums_and_flags_are_documented() -> None:
    schemas = DOCUMENT["components"]["schemas"]
    assert "3 recovery" in schemas["Rank"]["description"]
    assert "0x40 hotplug_capable" in schemas["SlotCapabilities"]["description"]
    assert "enum" not in schemas["SlotCapabilities"]  # flags can be combined


def test_schemas_use_only_draft_7_keywords() -> None:
    """AsyncAPI allows no `prefixItems`, no discriminator object, and no keyword next to a `$ref`."""
    pending: list[Any] = [DOCUMENT["components"]["schemas"]]
    while pending:
        node = pending.pop()
        if isinstance(node, dict):
            assert not {"prefixItems", "$defs", "discriminator"} & set(node)
            assert "$ref" not in node or len(node) == 1 or not isinstance(node["$ref"], str)
            pending += node.values()
        elif isinstance(node, list):
            pending += node


def test_renamed_types_appear_only_under_their_released_names() -> None:
    schemas = DOCUMENT["components"]["schemas"]
    released = set(RELEASED_NAMES.values())
    assert {schemas[name]["title"] for name in released} == released
    assert not (RELEASED_NAMES.keys() - released) & {*schemas, *DOCUMENT["components"]["messages"]}


def test_descriptions_use_only_names_on_the_wire():
    schemas = asyncapi.build_document()["components"]["schemas"]
    names = {name for item in schemas.values() for name in (*item.get("properties", ()), *item.get("enum", ()))}
    text = " ".join(item.get("description", "") for item in schemas.values())
    used = {part for name in re.findall(r"`([\w.]+)`", text) for part in name.split(".")}
    assert used - names - {*schemas} == {"_OST", "cards", "link_disable"}  # values of plain strings
