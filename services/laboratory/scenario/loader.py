"""Read and strictly validate a scenario file, before anything is started."""

import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME, SIMULATOR_SERVICES
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.examples.topology_file import render_topology_file
from holdfast.shared.files.limits import LimitError, parse_toml, read_document
from holdfast.shared.pcie import Address, AddressError
from holdfast.shared.pcie.register_names import REGISTERS_BY_NAME, get_register_bits
from holdfast.shared.protocol import ProtocolError, events, from_builtins
from holdfast.shared.protocol.requests import Inject
from holdfast.shared.runtime import Settings, SettingsError

from .model import (
    EventPattern,
    ExpectedRegister,
    RestartService,
    RunCliCommand,
    Scenario,
    ScenarioHeader,
    ScenarioStep,
    SignalService,
    StepSchedule,
)

# The settings that a scenario may change: those for behaviour. The stack sets the addresses and paths.
ALLOWED_SETTINGS: Final = (
    "allowed_s", "button_s", "driver_s", "grace_s", "link_s", "owner_s", "ready_s", "reconcile_s", "recovery",
    "removal_grace_s",
    "storm_recoveries", "storm_s", "vendor_id_s",
)  # fmt: skip
PACKAGED_TOPOLOGIES: Final = ("lab", "everything")
_ACTION_TYPE_BY_KEY: Final[dict[str, Any]] = {
    "inject": Inject,
    "run": RunCliCommand,
    "kill": SignalService,
    "restart": RestartService,
}
_SCHEDULE_KEYS: Final = frozenset(StepSchedule.__struct_fields__)


class ScenarioError(ValueError):
    """A scenario file is invalid. The message has one line for each error."""


def load_scenario(path: Path) -> Scenario:
    """Read a scenario's file. Raises ScenarioError, naming the file in every line."""
    try:
        return parse_scenario(read_document(path), path)
    except OSError as error:
        raise ScenarioError(f"cannot read {path}: {error.strerror}") from error
    except LimitError as error:
        raise ScenarioError(f"{path}: {error}") from error
    except UnicodeDecodeError as error:
        raise ScenarioError(f"{path} is not a UTF-8 text file: {error}") from error


def parse_scenario(text: str, path: Path) -> Scenario:
    """Parse a scenario. `path` names it in errors, and locates its topology file. Raises ScenarioError."""
    try:
        scenario, functions = _build_scenario(parse_toml(text), path)
    except tomllib.TOMLDecodeError as error:
        raise ScenarioError(f"{path}: not valid TOML: {error}") from error
    except (ProtocolError, InvalidHardwareError, SettingsError, AddressError, LimitError, ScenarioError) as error:
        raise ScenarioError("\n".join(f"{path}: {line}" for line in str(error).splitlines())) from error
    if errors := [f"{path}: {problem}" for problem in _find_vacuous_checks(scenario, functions)]:
        raise ScenarioError("\n".join(errors))
    return scenario


def _build_scenario(document: dict[str, Any], path: Path) -> tuple[Scenario, frozenset[Address]]:
    """Return the scenario, and the addresses of all functions in its topology."""
    steps = tuple(
        action
        for name, kind in _ACTION_TYPE_BY_KEY.items()
        for action in _parse_steps(name, document.pop(name, []), kind)
    )
    file = from_builtins(document, ScenarioHeader)
    topology = _read_topology(file, path)
    scenario = Scenario(path, file, topology, _settings_environment(file), steps)
    functions = parse_topology(topology).functions
    virtual = (address for spec in functions if spec.sriov for address in spec.sriov.vf_addresses(spec.address))
    return scenario, frozenset((*(spec.address for spec in functions), *virtual))


def _parse_steps(name: str, tables: Any, kind: Any) -> Iterator[ScenarioStep]:
    for number, table in enumerate(from_builtins(tables, list[dict[str, Any]]), start=1):
        try:
            when = from_builtins({key: value for key, value in table.items() if key in _SCHEDULE_KEYS}, StepSchedule)
            action = from_builtins({key: value for key, value in table.items() if key not in _SCHEDULE_KEYS}, kind)
        except ProtocolError as error:
            raise ScenarioError(f"[[{name}]] {number}: {error}") from error
        if isinstance(action, SignalService | RestartService) and action.service not in {
            *SIMULATOR_SERVICES,
            NATS_PROCESS_NAME,
        }:
            raise ScenarioError(
                f"unknown service {action.service!r}; choose from {', '.join(SIMULATOR_SERVICES)}, {NATS_PROCESS_NAME}"
            )
        yield ScenarioStep(when, action)


def _read_topology(file: ScenarioHeader, path: Path) -> str:
    """Return the text of the topology: a packaged one, a file next to the scenario, or its inline tables."""
    if bool(file.topology) is bool(file.functions):
        raise ScenarioError(
            f"specify exactly one of `topology` ({', '.join(PACKAGED_TOPOLOGIES)} or a file) and [[function]] tables"
        )
    if file.functions:
        return render_topology_file(file.functions, firmware_first=file.firmware_first)
    try:
        topology_path = (
            DATA_DIRECTORY / f"{file.topology}.toml"
            if file.topology in PACKAGED_TOPOLOGIES
            else path.parent / file.topology
        )
        return read_document(topology_path)
    except (OSError, UnicodeDecodeError, LimitError) as error:
        raise ScenarioError(f"cannot read topology {file.topology!r}: {error}") from error


def _settings_environment(file: ScenarioHeader) -> dict[str, str]:
    if unknown := sorted(file.settings.keys() - set(ALLOWED_SETTINGS)):
        raise ScenarioError(f"[settings]: unknown setting {unknown[0]!r}; choose from {', '.join(ALLOWED_SETTINGS)}")
    environment = {f"HOLDFAST_{name.upper()}": str(value) for name, value in file.settings.items()}
    Settings.from_env("scenario", environment)
    return environment


# --- Validation ---


def _find_vacuous_checks(scenario: Scenario, functions: frozenset[Address]) -> Iterator[str]:
    """Yield the mistakes that would make a check vacuous. `functions` are those of the scenario's topology."""
    file = scenario.file
    runs = [step.action for step in scenario.steps if isinstance(step.action, RunCliCommand)]
    if not (file.expected_events or file.outcome or file.expected_registers or runs):
        yield "the scenario has no expectations: add an [[expect]], [outcome], [[register]] or [[run]] table"
    awaited = [step.schedule.upon for step in scenario.steps if step.schedule.upon is not None]
    patterns = (*file.expected_events, *file.forbidden_events, *awaited)
    for pattern in patterns:
        yield from _find_pattern_errors(pattern)
    for expected in file.expected_registers:
        yield from _find_register_errors(expected)
    yield from _find_unknown_references(scenario, runs)
    addresses = {
        *(pattern.port for pattern in patterns),
        *scenario.file.outcome,
        *(expected.function for expected in file.expected_registers),
    }
    yield from (f"there is no {function} in the topology" for function in addresses - functions - {None})


def _find_unknown_references(scenario: Scenario, runs: list[RunCliCommand]) -> Iterator[str]:
    bounds = {bound for never in scenario.file.forbidden_events for bound in (never.before, never.after)}
    bounds |= {*(expect.after for expect in scenario.file.expected_events), *(run.ends_after for run in runs)}
    yield from _find_missing_names("[[expect]]", bounds, {expect.name for expect in scenario.file.expected_events})
    schedules = [step.schedule for step in scenario.steps]
    yield from _find_missing_names("timed", {when.done for when in schedules}, {when.name for when in schedules})


def _find_missing_names(kind: str, referenced: set[str | None], names: set[str]) -> Iterator[str]:
    yield from (f"no {kind} table is named {name!r}" for name in referenced - names - {None})


def _find_pattern_errors(pattern: EventPattern) -> Iterator[str]:
    fields = {
        field.encode_name: field for field in msgspec.structs.fields(events.EVENT_DATA_CLASSES[pattern.event_type])
    }
    for name, value in pattern.data.items():
        field = fields.get(name)
        if field is None:
            yield f"event {pattern.event_type} has no field {name!r}; its fields are {', '.join(fields)}"
        elif not _is_partial_match_pattern(value):
            try:
                from_builtins(value, field.type)
            except ProtocolError as error:
                yield f"field {name} of event {pattern.event_type} cannot be {value!r}: {error}"


def _is_partial_match_pattern(value: Any) -> bool:
    """Return whether the value is a partial pattern, which cannot be checked against the field's type."""
    return isinstance(value, dict) or (isinstance(value, list) and any(isinstance(part, dict) for part in value))


def _find_register_errors(expected: ExpectedRegister) -> Iterator[str]:
    if expected.register not in REGISTERS_BY_NAME:
        yield f"unknown register {expected.register!r}"
        return
    known_bits = get_register_bits(expected.register)
    for name in (*expected.set, *expected.clear):
        if name not in known_bits:
            yield f"{expected.register} has no bit {name!r}; its named bits: {', '.join(known_bits) or 'none'}"
    if not expected.set and not expected.clear and expected.value is None:
        yield f"{expected.register} of {expected.function}: specify `set`, `clear` or `value`"
