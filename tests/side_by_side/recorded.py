"""The recording of a release: its requests and replies, its stored messages, and its message schemas."""

from collections.abc import Iterator
from functools import reduce
from pathlib import Path
from typing import Any, Final

import msgspec

from tests.side_by_side.conversation import Exchange

_HERE: Final = Path(__file__).parent
RELEASES: Final = tuple(sorted(file.stem for file in _HERE.glob("*.json")))
_ANNOTATION_KEYS: Final = {"default", "description", "examples"}


class StoredMessage(msgspec.Struct, frozen=True):
    """An event or a record as it is stored in its stream."""

    subject: str
    message: bytes


class Recording(msgspec.Struct, frozen=True):
    """One release's recording. `fields` has the fields of every message and the values of every enum, sent or not."""

    asked: tuple[Exchange, ...]
    stored: tuple[StoredMessage, ...]
    fields: dict[str, dict[str, Any]]


def load_recording(release: str) -> Recording:
    """Read the recording of a release."""
    return msgspec.json.decode((_HERE / f"{release}.json").read_bytes(), type=Recording)


def schema_fields(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the fields of the events, and of the requests that people may send, with their replies."""
    schemas = {name: document["components"]["schemas"][name] for name in _list_public_schemas(document)}
    return {
        name: {field: _strip_annotations(kind) for field, kind in schema["properties"].items()}
        if "properties" in schema
        else {str(value): None for value in schema.get("enum", ())}
        for name, schema in schemas.items()
    }


def _list_public_schemas(document: dict[str, Any]) -> set[str]:
    def list_targets(part):
        if isinstance(part, dict) and "$ref" in part:
            yield part["$ref"]
        for item in part.values() if isinstance(part, dict) else part if isinstance(part, list) else ():
            yield from list_targets(item)

    channels = document["channels"]
    public = {
        f"#/channels/{name}"
        for name, channel in channels.items()
        if {"operator", "viewer"} & {*channel.get("x-senders", ()), *channel.get("x-takers", ())}
    }
    operations = (item for item in document["operations"].values() if item["channel"]["$ref"] in public)
    pending = [*list_targets([[item["messages"], item.get("reply", {}).get("messages")] for item in operations])]
    found = set()
    while pending:
        if (target := pending.pop()) not in found:
            found.add(target)
            pending += list_targets(reduce(dict.__getitem__, target.split("/")[1:], document))
    return {target.rpartition("/")[2] for target in found if target.startswith("#/components/schemas/")}


def _strip_annotations(schema: Any) -> Any:
    """Return a schema without its defaults, descriptions and examples."""
    if isinstance(schema, dict) and len(schema.get("allOf", ())) == 1:  # how draft 7 gives a reference a default
        return _strip_annotations(schema["allOf"][0])
    if isinstance(schema, dict):
        return {key: _strip_annotations(value) for key, value in schema.items() if key not in _ANNOTATION_KEYS}
    return [_strip_annotations(item) for item in schema] if isinstance(schema, list) else schema


def find_incompatibilities(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Yield the fields that a reply no longer has, or whose type has changed."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name, value in old.items():
            if name in new:
                yield from find_incompatibilities(value, new[name], f"{path}.{name}")
            elif name.isidentifier():  # other keys are addresses and lease IDs
                yield f"{path}.{name} is gone"
    elif isinstance(old, list) and isinstance(new, list):
        for old_item, new_item in zip(old, new, strict=False):
            yield from find_incompatibilities(old_item, new_item, f"{path}[]")
    elif old is not None and new is not None and type(old) is not type(new):
        yield f"{path} was {old!r}, and is {new!r}"
