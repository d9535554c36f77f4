"""`holdfast inject`: inject faults and hotplug events, from arguments or a file."""

import textwrap
import tomllib
from collections.abc import AsyncIterator, Iterable, Sequence
from pathlib import Path
from string import Formatter
from typing import Annotated, Any, Final

from msgspec import UNSET, structs

from holdfast.services.console.outcome import print_outcome
from holdfast.services.console.usage_errors import describe_swapped_values
from holdfast.shared.base.errors import ExitCode, UsageError
from holdfast.shared.client import HostClient, build_injection, wait_for_recovery, wait_until_due
from holdfast.shared.command.connection import add_connection_options, run_and_exit
from holdfast.shared.files.limits import LimitError, parse_toml
from holdfast.shared.protocol.requests import INJECTION_HELP, Inject, Injected, Injection
from holdfast.shared.settings.target import BusTarget
from holdfast.shared.terminal.duration import duration_option
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_error, print_json, print_status
from holdfast.shared.terminal.parameters import Argument, Option

from .injection_file import InjectionFile, list_races, read_injection_file, send_injection_file

_TLP_HEADER_DWORDS: Final = 4
_REASON_HELP: Final = (
    "For dpc: uncorrectable (default), err_nonfatal, err_fatal, rp_pio or software. "
    "For hang: driver (it gives up; default), all_ones or link_down."
)
_UNTIL_HELP: Final = (
    "The mildest cure of a hang: function_reset, bus_reset (default), enumeration, slot_power or never."
)
_DWORD_MAX: Final = 0xFFFF_FFFF


_OPTION_BY_FIELD: Final = {field: f"--{field}" for field in Inject.__struct_fields__} | {
    "names": "--name",
    "for_s": "--for",
    "after_s": "--after",
    "overrides": "--override",
    "state": "--open or --closed",
}
_DEFAULTS: Final = {"after_s": (0.0,), "count": (1,), "dry_run": (False,)}
_HELP_TEMPLATE: Final = """Inject a fault or hotplug event.

The simulator accepts every event. A real host accepts dpc and error, for a device that is not in use, at the ports in
its setting HOLDFAST_INJECT.

\b
Events:
{events}

\b
Fields of --driver; without the option, the driver is unbound:
  name=TEXT
  error_detected=VOTE, mmio_enabled=VOTE, slot_reset=VOTE
                   VOTE: for example need_reset, recovered or disconnect
  external=true    a NATS client answers the callbacks
  delay_s=SECONDS  each callback takes this long
  never=true       the callbacks never return
  callbacks=false  the driver has no error callbacks
  in_kernel=true   the driver is unbound for a reset
  dead=true        the driver has given up, until it is bound again

The fields of --card are those of a [[function]] in a topology file, such as 0.device=0x1234.

\b
--file reads [[inject]] tables, with the keys `what`, `target` and these options.
It also accepts the name of one of these races for the default simulator:
{races}
"""


def _format_event_list() -> str:
    lines = (f"{event:<16} {text.format_map(_OPTION_BY_FIELD)}" for event, text in INJECTION_HELP.items())
    return "\n".join(textwrap.fill(line, 76, initial_indent="  ", subsequent_indent=" " * 19) for line in lines)


@add_connection_options
def inject(
    target: BusTarget,
    what: Annotated[str | None, Argument(metavar="EVENT", help="One of the events above.")] = None,
    where: Annotated[str | None, Argument(metavar="TARGET", help="A port, device or slot.")] = None,
    file: Annotated[
        Path | None, Option(metavar="FILE", help="A TOML file or a race, instead of EVENT and TARGET.")
    ] = None,
    after: Annotated[float, duration_option("--after", help="Delay before the event.")] = 0.0,
    for_s: Annotated[float | None, duration_option("--for", help="Duration of the event.")] = None,
    name: Annotated[
        list[str] | None, Option("--name", metavar="ERROR", help="AER error as the kernel names it. Repeatable.")
    ] = None,
    header: Annotated[str | None, Option(metavar="HEX", help="TLP header: four dwords.")] = None,
    severity: Annotated[
        str | None, Option(metavar="fatal|nonfatal", help="Overrides the AER severity register.")
    ] = None,
    reason: Annotated[str | None, Option("--reason", metavar="REASON", help=_REASON_HELP)] = None,
    until: Annotated[str | None, Option(metavar="STEP", help=_UNTIL_HELP)] = None,
    source: Annotated[str | None, Option(metavar="DEVICE", help="The function that sent the error message.")] = None,
    service: Annotated[str | None, Option(metavar="hotplug|aer|dpc", help="The port service.")] = None,
    state: Annotated[bool | None, Option("--open/--closed", help="State of the retention latch.")] = None,
    speed: Annotated[int | None, Option(min=1, metavar="GEN", help="PCIe generation: 1 is 2.5 GT/s.")] = None,
    width: Annotated[int | None, Option(min=1, metavar="LANES", help="Link width.")] = None,
    card: Annotated[
        list[str] | None, Option(metavar="FUNCTION.FIELD=VALUE", help="A field of the new card. Repeatable.")
    ] = None,
    driver: Annotated[
        list[str] | None, Option(metavar="FIELD=VALUE", help="A field of the driver. Repeatable.")
    ] = None,
    count: Annotated[int, Option(min=0, metavar="N", help="Number of errors, interrupts or link drops.")] = 1,
    override: Annotated[
        list[str] | None, Option(metavar="firmware-first", help="Real host: accept that the firmware may restart it.")
    ] = None,
    wait: Annotated[
        bool, Option("--wait", help="Print the result of the recovery that follows, and exit as `reset` does.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Inject an event. The help text is _HELP_TEMPLATE."""
    if (file is None) == (what is None or where is None):
        raise UsageError("inject needs either EVENT and TARGET, or --file")
    if what is not None and where is not None and _is_event(where) and not _is_event(what):
        raise UsageError(describe_swapped_values(what, where))
    fields = {
        "after_s": after, "for_s": for_s, "names": name or [], "header": parse_tlp_header(header),
        "severity": severity, "reason": reason, "source": source, "service": service, "state": state, "speed": speed,
        "width": width,
        "card": parse_card_fields(card or []), "driver": parse_driver_fields(driver or []), "count": count,
    } | ({"overrides": override} if override else {}) | ({"until": until} if until else {})  # fmt: skip
    _check_options_apply(what, fields)
    injection_file = None if file is None else read_injection_file(file)
    if injection_file is not None:
        _warn_of_ignored_fields(injection_file)

    async def run(session: HostClient) -> ExitCode:
        if injection_file is None:
            sent = _send_one(session, await session.resolve_injection(str(what), str(where), **fields), wait=wait)
        else:
            sent = send_injection_file(session, injection_file, sends_when_due=wait)
        replies = []
        async for injection, reply in sent:
            replies.append(reply)
            if not (wait and as_json):
                _print_reply(session, injection, reply, as_json=as_json)
        return await _print_results(session, replies, as_json=as_json) if wait else ExitCode.OK

    run_and_exit(target, run)


inject.__doc__ = _HELP_TEMPLATE.format(
    events=_format_event_list(), races=textwrap.indent("\n".join(list_races()), "  ")
)


async def _send_one(session: HostClient, injection: Inject, *, wait: bool) -> AsyncIterator[tuple[Inject, Injected]]:
    due = await wait_until_due(injection) if wait else injection
    yield due, await session.send_injection(due)


async def _print_results(session: HostClient, replies: Sequence[Injected], *, as_json: bool) -> ExitCode:
    """Print the result of each recovery that the injections have caused, and return the exit code of the worst."""
    causes = [reply for reply in replies if reply.needs_recovery] or replies[-1:]
    outcomes = [await wait_for_recovery(session, reply) for reply in causes]
    by_lease = {outcome.lease: outcome for outcome in outcomes if outcome.verdicts}
    for outcome in by_lease.values() or outcomes[-1:]:
        if outcome.verdicts or as_json:
            await print_outcome(session, outcome, as_json=as_json)
        else:
            # The reply's line has already shown its note.
            print_status((outcome.why or "").removesuffix(f": {causes[-1].note}"))
    return max(outcome.exit_code for outcome in outcomes)


def _print_reply(session: HostClient, injection: Inject, reply: Injected, *, as_json: bool) -> None:
    if as_json:
        print_json(reply)
        return
    print_status(
        f"injected {reply.what} at {reply.target}{session.remedy_target.on_host}"
        + (f", due in {injection.after_s:g} s" if injection.after_s else "")
        + (f"; {reply.note}" if reply.note else "")
    )


def _is_event(word: str) -> bool:
    try:
        build_injection({"what": word, "target": "00:00.0"}, "inject")
    except UsageError:
        return False
    return True


def _list_event_fields(event: Injection) -> list[str]:
    """Return the fields that an event uses. Its help names them."""
    fields = [field for _, field, _, _ in Formatter().parse(INJECTION_HELP[event]) if field]
    return [*fields, "after_s", "overrides"] if event in {Injection.ERROR, Injection.DPC} else [*fields, "after_s"]


def _list_given_fields(values: dict[str, Any]) -> list[str]:
    unset: tuple[object, ...] = (None, UNSET, [], (), {})
    return [field for field, value in values.items() if value not in (*unset, *_DEFAULTS.get(field, ()))]


def _check_options_apply(what: str | None, values: dict[str, Any]) -> None:
    """Raise UsageError for a mistyped event, and warn about each option that it ignores."""
    given = _list_given_fields(values)
    if what is None:
        for field in given:
            print_error(f"warning: {_OPTION_BY_FIELD[field]} does not apply to --file; put it into the file's tables")
        return
    event = build_injection({"what": what, "target": "00:00.0"}, "inject").what
    fields = _list_event_fields(event)
    options = ", ".join(_OPTION_BY_FIELD[field] for field in fields)
    for unused in (field for field in given if field not in fields):
        print_error(f"warning: {_OPTION_BY_FIELD[unused]} does not apply to `inject {event}`, which takes {options}")


def _warn_of_ignored_fields(file: InjectionFile) -> None:
    for entry in file:
        event = entry.injection.what
        fields = _list_event_fields(event)
        for field in _list_given_fields(structs.asdict(entry.injection)):
            if field not in {"what", "target", "v", *fields}:
                names = ", ".join(fields)
                print_error(f"warning: {entry.label}: `{field}` does not apply to {event}, which takes {names}")


def parse_tlp_header(text: str | None) -> tuple[int, ...]:
    """Parse a TLP header as the kernel prints it: four dwords in hexadecimal."""
    if text is None:
        return ()
    try:
        words = tuple(int(word, 16) for word in text.replace(",", " ").split())
    except ValueError:
        words = ()
    if len(words) != _TLP_HEADER_DWORDS or any(word > _DWORD_MAX for word in words):
        raise UsageError(f"--header {text!r}: write four dwords, for example '04000001 0000000f 01000000 00000000'")
    return words


def parse_card_fields(settings: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Parse `--card` values such as `1.device=0x1234`: function number, topology file field, and value."""
    card: dict[str, dict[str, Any]] = {}
    for setting in settings:
        number, dot, rest = setting.partition(".")
        if not dot or not number.isdigit():
            raise UsageError(f"--card {setting!r}: write FUNCTION.FIELD=VALUE, for example 0.device=0x1234")
        card.setdefault(number, {}).update(parse_driver_fields((rest,), option="--card"))
    return card


def parse_driver_fields(settings: Iterable[str], option: str = "--driver") -> dict[str, Any]:
    """Parse values such as `delay_s=2.5`: a topology file field, and a TOML value or a bare word."""
    fields: dict[str, Any] = {}
    for setting in settings:
        name, equals, value = setting.partition("=")
        if not equals or not name:
            raise UsageError(f"{option} {setting!r}: write FIELD=VALUE")
        try:
            fields[name] = parse_toml(f"value = {value}")["value"]
        except tomllib.TOMLDecodeError:
            fields[name] = value
        except LimitError as error:
            raise UsageError(f"{option} {name}: {error}") from error
    return fields
