"""Request the state of devices from the service that runs their drivers. Registers do not show whether they work."""

import asyncio
import contextlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from holdfast.services.coordinator.decisions.votes import with_device_states
from holdfast.shared.health.device_state import Condition, DeviceState, describe_failures, describe_unknown_state
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import ProtocolError, subjects
from holdfast.shared.protocol.events import RecoveryProgress
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import DeviceReport, ReadDevice
from holdfast.shared.runtime import BusError, timeouts
from holdfast.shared.runtime.ports import send_request
from holdfast.shared.runtime.service import ServiceContext

from .journal import Journal

_POLL_INTERVAL_S: Final = 0.25
_NO_REPLY: Final = DeviceState(Condition.UNKNOWN, "no service has reported the state of its driver")


async def read_device_state(context: ServiceContext, function: Address) -> DeviceState:
    """Return the state of a function, after one attempt."""
    return _to_state(await _request(context, ReadDevice(device=function), retry_s=0.0))


async def read_device_report(context: ServiceContext, function: Address) -> DeviceReport:
    """Return the state and the driver of a function, after one attempt."""
    report = await _request(context, ReadDevice(device=function), retry_s=0.0)
    state = _to_state(report)
    return msgspec.structs.replace(report or DeviceReport(condition=""), condition=state.condition, why=state.why)


async def read_driver_name(context: ServiceContext, function: Address) -> str | None:
    """Return the name of a function's driver without accessing the device; None if it has none or is unknown."""
    request = ReadDevice(device=function, driver_only=True)
    report = await _request(context, request, retry_s=timeouts.DRIVER_ABSENT_AFTER_S)
    return None if report is None else report.driver


async def wait_for_device_states(
    context: ServiceContext, functions: Iterable[Address], timeout_s: float
) -> dict[Address, DeviceState]:
    """Return the state of each function, once its driver has finished starting it or `timeout_s` has passed."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    states: dict[Address, DeviceState] = {}
    pending: Collection[Address] = tuple(functions)
    while pending:
        requests = (_request(context, ReadDevice(device=item), timeouts.DRIVER_ABSENT_AFTER_S) for item in pending)
        for function, report in zip(pending, await asyncio.gather(*requests), strict=True):
            if report is not None or function not in states:  # a service that restarts does not end the wait
                states[function] = _to_state(report)
        if loop.time() >= deadline:
            break
        pending = [item for item in pending if states[item].condition is Condition.STARTING]
        if pending:
            await asyncio.sleep(_POLL_INTERVAL_S)
    return states


def record_device_states(journal: Journal, context: ServiceContext, states: Mapping[Address, DeviceState]) -> None:
    """Record in the journal which functions do not work. Publish those, and the ones whose state is unknown."""
    record = with_device_states(journal.record, states)
    journal.record = record
    for function, state in states.items():
        if failure := record.details.not_working.get(function):
            why = describe_failures({function: failure})
        elif state.condition is Condition.UNKNOWN:
            why = describe_unknown_state(function, state.why)
        else:
            continue
        progress = RecoveryProgress(step=Step.VERIFY, why=why, is_state_unknown=not failure)
        context.events.publish(progress, function, lease=record.lease, cause=record.cause)


async def _request(context: ServiceContext, request: ReadDevice, retry_s: float) -> DeviceReport | None:
    """Return None if no service replies within about `retry_s`, or if it refuses."""
    loop = asyncio.get_running_loop()
    subject = subjects.driver(context.host, request.device, request.subject)
    deadline = loop.time() + retry_s
    while True:
        with contextlib.suppress(BusError, ProtocolError):
            reply = await send_request(context.bus, subject, request, timeout_s=timeouts.DRIVER_CALL_RESEND_S)
            return reply if isinstance(reply, DeviceReport) else None
        if loop.time() >= deadline:
            return None
        await asyncio.sleep(_POLL_INTERVAL_S)


def _to_state(report: DeviceReport | None) -> DeviceState:
    if report is None:
        return _NO_REPLY
    is_known = report.condition in set(Condition)
    return DeviceState(Condition(report.condition) if is_known else Condition.UNKNOWN, report.why)
