"""A log store can take the logs: each field has one type, and no service waits for it."""

import ast
import os
import threading
from collections import defaultdict
from functools import partial

import pytest
from msgspec import inspect

from holdfast.shared.protocol.events import EVENT_DATA_CLASSES
from holdfast.shared.protocol.trace_context import format_traceparent, parse_traceparent
from holdfast.shared.runtime.logs import _writer
from holdfast.shared.runtime.logs._events import LOG_NAMES_BY_EVENT
from tests.docs.blocks import ROOT

ID = "4bf92f3577b34da6a3ce929d0e0e4736"
_JSON_TYPES = {"Int": "number", "Float": "number", "Bool": "boolean", "Dict": "object", "Struct": "object"}


def list_fields(kind, path):
    """Yield the path and the JSON type of a value, and of everything in it."""
    match kind:
        case inspect.Metadata():
            yield from list_fields(kind.type, path)
        case inspect.UnionType():
            for member in kind.types:
                yield from list_fields(member, path)
        case inspect.VarTupleType() | inspect.ListType():
            yield path, "array"
            yield from list_fields(kind.item_type, f"{path}[]")
        case inspect.NoneType():
            pass
        case _:
            yield path, _JSON_TYPES.get(type(kind).__name__.removesuffix("Type"), "string")
            for field in getattr(kind, "fields", ()):
                yield from list_fields(field.type, f"{path}.{field.encode_name}")


def find_json_type(node):
    """Return the type of an argument of a log call, if its syntax shows that."""
    match node:
        case ast.JoinedStr() | ast.Constant(value=str()) | ast.Call(func=ast.Name(id="str" | "repr")):
            return "string"
        case ast.Constant(value=bool()):
            return "boolean"
        case ast.Constant(value=int() | float()) | ast.Call(func=ast.Name(id="len" | "round" | "int")):
            return "number"
        case ast.List() | ast.Tuple() | ast.ListComp() | ast.Call(func=ast.Name(id="list" | "sorted" | "tuple")):
            return "array"
    return None


def test_each_field_of_the_logs_has_one_json_type():
    places = defaultdict(lambda: defaultdict(set))
    for event, data in EVENT_DATA_CLASSES.items():
        for field in inspect.type_info(data).fields:
            name = LOG_NAMES_BY_EVENT.get(event, {}).get(field.encode_name, field.encode_name)
            for path, kind in list_fields(field.type, name):
                places[path][kind].add(str(event))
    for file in (*(ROOT / "services").rglob("*.py"), *(ROOT / "shared").rglob("*.py")):
        for call in (node for node in ast.walk(ast.parse(file.read_bytes())) if isinstance(node, ast.Call)):
            if getattr(call.func, "attr", "") in {"debug", "info", "warning", "error", "critical"}:
                for argument in call.keywords:
                    if argument.arg and (kind := find_json_type(argument.value)):
                        places[argument.arg][kind].add(f"{file.name}:{call.lineno}")
    assert len(places) > 100
    assert not {path: dict(kinds) for path, kinds in places.items() if len(kinds) > 1}


def test_a_stalled_reader_costs_lines_which_are_counted_afterwards(monkeypatch):
    monkeypatch.setattr(_writer, "MAX_QUEUED_BYTES", 100)
    monkeypatch.setattr(_writer, "_FLUSH_TIMEOUT_S", 60)
    is_reading, written = threading.Event(), []

    def write(line):
        is_reading.wait()
        written.append(line)
        return True

    writer = _writer.BackgroundWriter(write, lambda count: b"%d dropped" % count)
    lines = [b"line %5d" % number for number in range(1000)]
    for line in lines:
        writer.put(line)
    is_reading.set()
    writer.flush()
    assert written == [*lines[:11], b"989 dropped"]


@pytest.mark.parametrize(
    ("value", "is_valid"),
    [
        (format_traceparent(ID), True),
        (f"01-{ID}-00f067aa0ba902b7-00-more", True),
        (f"00-{ID}-00f067aa0ba902b7-00-more", False),
        (f"ff-{ID}-00f067aa0ba902b7-01", False),
        (f"00-{ID.upper()}-00f067aa0ba902b7-01", False),
        (f"00-{ID}-{'0' * 16}-01", False),
        (format_traceparent("0" * 32), False),
        ("", False),
    ],
)
def test_only_a_valid_traceparent_supplies_an_id(value, is_valid):
    assert parse_traceparent({"Traceparent": value}) == (ID if is_valid else None)


def test_lines_keep_their_order_when_a_pipe_fills_up():
    reading_end, writing_end = os.pipe()
    writer = _writer.BackgroundWriter(
        partial(_writer.write_line, writing_end), lambda _: b"dropped", _writer.make_room_check(writing_end)
    )
    lines = [b"line %5d " % number + b"x" * (number % 50 * 100) for number in range(500)]
    with open(reading_end, "rb") as reader, open(writing_end, "wb"):  # noqa: PTH123
        for batch in (lines[:250], lines[250:]):  # each is larger than the pipe
            for line in batch:
                writer.put(line)
            assert [reader.readline().rstrip(b"\n") for _ in batch] == batch
