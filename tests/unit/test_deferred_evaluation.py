"""Python evaluates `type` aliases, annotations and lazy imports late. None may hide what is read at run time."""

import importlib
import pkgutil
import subprocess
import sys
from enum import Enum
from typing import Literal, TypeAliasType, get_args, get_origin

import msgspec
import pytest

import holdfast
from holdfast.services.fabric.ledger import entries
from holdfast.services.laboratory.scenario.model import ScenarioHeader
from holdfast.shared.protocol import Message
from holdfast.shared.protocol.events import EventType
from holdfast.shared.runtime import _failpoints


def subclasses(base):
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses(subclass)


def is_subclass(kind, base):
    return isinstance(kind, type) and issubclass(kind, base)


def contained_types(annotation, seen):
    """Yield a type, and all that it contains, through aliases and the fields of structs."""
    yield annotation
    inner = get_args(annotation)
    if isinstance(annotation, TypeAliasType):
        inner = (annotation.__value__,)
    elif is_subclass(annotation, msgspec.Struct) and annotation not in seen:
        seen.add(annotation)
        inner = [field.type for field in msgspec.structs.fields(annotation)]
    for item in inner:
        yield from contained_types(item, seen)


@pytest.fixture(scope="module")
def structs():
    for module in pkgutil.walk_packages(holdfast.__path__, "holdfast."):
        importlib.import_module(module.name)
    return {kind for kind in subclasses(msgspec.Struct) if kind.__module__.startswith("holdfast.")}


def test_the_type_of_every_field_exists_at_run_time(structs):
    """One that only mypy can see would fail at the first decode."""
    assert ScenarioHeader in structs
    for kind in structs:
        assert len(msgspec.structs.fields(kind)) == len(kind.__struct_fields__)


def test_no_alias_hides_the_choices_or_fields_that_an_error_message_lists(structs):
    seen = set()
    decoded = [kind for kind in structs if issubclass(kind, Message | ScenarioHeader)]
    aliases = {item for kind in decoded for item in contained_types(kind, seen) if isinstance(item, TypeAliasType)}
    assert aliases
    assert not {
        alias
        for alias in aliases
        for item in contained_types(alias, set())
        if is_subclass(item, Enum | msgspec.Struct) or get_origin(item) is Literal
    }, "make these plain assignments"


@pytest.mark.usefixtures("structs")
def test_every_ledger_entry_has_a_failpoint():
    kinds = [kind for kind in subclasses(Message) if kind.__module__ == entries.__name__]
    failpoints = {f"ledger.{tag}" for kind in kinds if (tag := kind.__struct_config__.tag)}
    assert "ledger.lease_granted" in failpoints
    assert failpoints <= _failpoints.list_failpoints("fabric")


def test_all_events_are_known_even_if_the_user_makes_every_import_lazy():
    program = "from holdfast.shared.protocol.events import EVENT_DATA_CLASSES; print(*EVENT_DATA_CLASSES)"
    output = subprocess.check_output([sys.executable, "-X", "lazy_imports=all", "-c", program], text=True)
    assert set(output.split()) == set(EventType)
