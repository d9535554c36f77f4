"""Pass the callbacks of an external driver to the NATS client that is that driver (docs/test-your-driver.md).

The simulator has already dropped duplicates and the calls of a fenced holder, so the client gets each callback once.
"""

from typing import Final

import msgspec

from holdfast.shared.protocol import ProtocolError, subjects
from holdfast.shared.protocol.requests import (
    VOTES_BY_CALLBACK,
    CallbackAnswer,
    DriverCall,
    DriverCallback,
    DriverResult,
    DriverStep,
    Vote,
)
from holdfast.shared.runtime import Bus, BusError, NoReply, NoResponders
from holdfast.shared.text.printable import escape_line

from .topology.specs import DriverSpec

_TIMEOUT_SHARE: Final = 0.9  # of the coordinator's timeout, so that it still gets the reason
_MAX_REASON_CHARS: Final = 300


class ExternalDrivers:
    """Calls the external drivers of one host. `driver_timeout_s` is the coordinator's limit for a callback."""

    def __init__(self, bus: Bus, host: str, driver_timeout_s: float) -> None:
        self._bus = bus
        self._host = host
        self._timeout_s = _TIMEOUT_SHARE * driver_timeout_s

    async def call(self, call: DriverCall, driver: DriverSpec) -> DriverResult:
        """Return the driver's result. If it gives none that is valid, it has disconnected."""
        subject = subjects.driver(self._host, call.function, DriverCallback.subject)
        callback = DriverCallback(function=call.function, step=call.step, channel=call.channel, lease=call.lease)
        try:
            answer: CallbackAnswer = await self._bus.request(
                subject, callback, CallbackAnswer, timeout_s=self._timeout_s, as_json=driver.external == "json"
            )
        except NoResponders:
            return _fail(driver, f"is absent: no client answers {call.step} on {subject}")
        except NoReply:
            return _fail(driver, f"has not answered {call.step} within {self._timeout_s:g} s")
        except ProtocolError as error:
            return _fail(driver, f"has answered {call.step} with nonsense: {error}")
        except BusError as error:
            return _fail(driver, f"could not be called for {call.step}: {error}")
        return _to_result(answer, call.step, driver)


def _to_result(answer: CallbackAnswer, step: DriverStep, driver: DriverSpec) -> DriverResult:
    votes = VOTES_BY_CALLBACK[step]
    if answer.error:
        return _fail(driver, f"has failed in {step}: {answer.error}")
    if answer.vote == Vote.NO_HANDLER:
        return DriverResult(
            vote=Vote.NO_HANDLER, driver=driver.name, has_callbacks=step is not DriverStep.ERROR_DETECTED
        )
    if votes and answer.vote not in votes:
        given = "no vote" if answer.vote is None else f"the vote {answer.vote!r}"
        return _fail(driver, f"has answered {step} with {given}, not one of {', '.join(votes)}")
    result = DriverResult(vote=Vote(answer.vote or "") if votes else Vote.NONE, driver=driver.name, has_callbacks=True)
    why = f"its driver {driver.name} has voted disconnect in {step}" if result.vote is Vote.DISCONNECT else ""
    return msgspec.structs.replace(result, why=why)


def _fail(driver: DriverSpec, what: str) -> DriverResult:
    why = escape_line(f"its driver {driver.name} {what}"[:_MAX_REASON_CHARS])
    return DriverResult(vote=Vote.DISCONNECT, driver=driver.name, has_callbacks=True, why=why)
