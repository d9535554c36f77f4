"""Reads a topology file. A mistake is named with the field or the address it is in."""

import tomllib
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from shared.protocol import ProtocolError, from_builtins, to_builtins

from ._checks import check_function, check_functions
from ._specs import KINDS, DriverSpec, FunctionSpec, MachineError, TopologyFile

T = TypeVar("T")


def load(path: Path) -> TopologyFile:
    """Read a topology file. Raises MachineError, naming the file and what is wrong with it."""
    try:
        return parse(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise MachineError(f"topology file {path} cannot be read: {error.strerror}") from error
    except (MachineError, UnicodeDecodeError) as error:
        raise MachineError(f"topology file {path}: {error}") from error


def parse(text: str) -> TopologyFile:
    """Read a topology file's text, and fill in `under` where the bus says it. Raises MachineError."""
    try:
        topology = _convert(tomllib.loads(text), TopologyFile)
    except tomllib.TOMLDecodeError as error:
        raise MachineError(f"not valid TOML: {error}") from error
    bridges = {
        (spec.address.domain, spec.bus[0]): spec
        for spec in topology.function
        if spec.bus is not None and spec.is_bridge
    }
    functions = tuple(_with_parent(spec, bridges) for spec in topology.function)
    seen = set()
    for spec in functions:
        if spec.address in seen:
            raise MachineError(f"two functions at {spec.address}")
        seen.add(spec.address)
        check_function(spec)
    check_functions(functions)
    return msgspec.structs.replace(topology, function=functions)


def changed(spec: FunctionSpec, fields: dict[str, Any]) -> FunctionSpec:
    """Return the function with fields of the topology file changed. Raises MachineError."""
    return new_function({**to_builtins(spec), **fields})


def new_function(table: dict[str, Any]) -> FunctionSpec:
    """Return the function that a table describes. Raises MachineError."""
    spec = _convert(table, FunctionSpec)
    check_function(spec)
    return spec


def new_driver(last: DriverSpec | None, fields: dict[str, Any]) -> DriverSpec:
    """Return the driver that a table describes; what it leaves out is as in the last one. Raises MachineError."""
    return _convert({**(to_builtins(last) if last is not None else {}), **fields}, DriverSpec)


def _with_parent(spec: FunctionSpec, bridges: dict[tuple[int, int], FunctionSpec]) -> FunctionSpec:
    if not KINDS[spec.kind].under:
        if spec.under is not None:
            raise MachineError(
                f"function {spec.address}: kind {spec.kind} must be on a root bus, not under {spec.under}"
            )
        return spec
    if spec.under is not None:
        return spec
    bridge = bridges.get((spec.address.domain, spec.address.bus))
    if bridge is None:
        if KINDS[spec.kind].on_root_bus:
            return spec
        raise MachineError(
            f"function {spec.address}: no bridge has the secondary bus {spec.address.bus:#04x}; name one in `under`"
        )
    return msgspec.structs.replace(spec, under=bridge.address)


def _convert(table: dict[str, Any], kind: type[T]) -> T:
    try:
        return from_builtins(table, kind)
    except ProtocolError as error:
        raise MachineError(str(error)) from error
