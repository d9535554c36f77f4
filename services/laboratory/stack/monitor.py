"""Start the monitor for `holdfast up`, so that Prometheus can scrape the simulator as it scrapes a real host."""

import os
from typing import Final

import msgspec

from holdfast.shared.processes.process import ProcessError
from holdfast.shared.runtime import Settings
from holdfast.shared.terminal.output import print_status

from .optional_services import list_addresses, start_on_first_free
from .subprocess_stack import SubprocessStack

MONITOR_PROCESS: Final = "monitor"
_ADDRESS_VARIABLE: Final = "HOLDFAST_METRICS"
_SOURCE_ADDRESS_VARIABLE: Final = "HOLDFAST_HEALTH"
_DISABLED_VALUE: Final = "off"


class _ListeningLine(msgspec.Struct):
    url: str


def pin_metrics_address(stack: SubprocessStack, name: str, line: str) -> None:
    """Inspect a line of a process's log. A service keeps the free port that it has picked when it is restarted."""
    if '"event":"health served"' in line:
        address = msgspec.json.decode(line, type=_ListeningLine).url.removeprefix("http://")
        variable = _ADDRESS_VARIABLE if name == MONITOR_PROCESS else _SOURCE_ADDRESS_VARIABLE
        stack.service_environments.setdefault(name, {})[variable] = address


async def start_monitor(stack: SubprocessStack, *, any_port: bool) -> str:
    """Start the monitor of the running services, whose lines `pin_metrics_address` must have seen.

    Return its address, or "" if it is off or fails, which is not fatal.
    """
    chosen = os.environ.get(_ADDRESS_VARIABLE)
    if chosen == _DISABLED_VALUE:
        return ""
    default = Settings().health_address(MONITOR_PROCESS) or ("", 0)
    addresses = [chosen] if chosen else list_addresses(default, any_port=any_port)
    sources = (f"{name}={stack.service_environments[name][_SOURCE_ADDRESS_VARIABLE]}" for name in _list_services(stack))
    stack.service_environments[MONITOR_PROCESS] = {"HOLDFAST_METRICS_SOURCES": ",".join(sources)}
    try:
        await start_on_first_free(stack, MONITOR_PROCESS, _ADDRESS_VARIABLE, addresses)
    except ProcessError as error:
        print_status(f"the monitor did not start: {str(error).splitlines()[0]}")  # its log has the cause
        return ""
    return stack.service_environments[MONITOR_PROCESS][_ADDRESS_VARIABLE]


def _list_services(stack: SubprocessStack) -> list[str]:
    return [name for name in stack.processes if _SOURCE_ADDRESS_VARIABLE in stack.service_environments.get(name, {})]
