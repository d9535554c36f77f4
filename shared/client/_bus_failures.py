"""Convert the errors of NATS into the one-line failures that the API documents."""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Concatenate

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.protocol import ProtocolError
from holdfast.shared.runtime import BusAuthError, BusError, BusUnreachable, NoResponders, NotPermitted, Settings

from ._session import Session, denied_failure


@contextmanager
def bus_errors_as_failures(session: Session) -> Iterator[None]:
    """Raise Failure in place of BusError and ProtocolError, which become its cause."""
    try:
        yield
    except BusAuthError as error:
        raise Failure(ExitCode(error.code), str(error)) from error
    except NotPermitted as error:
        raise denied_failure(session.host, error) from error
    except BusError as error:
        raise Failure(ExitCode.UNREACHABLE, _describe_outage(session, error)) from error
    except ProtocolError as error:
        advice = "check that the client and the services run the same release"
        raise Failure(ExitCode.INTERNAL, f"cannot decode a reply: {error}; {advice}") from error


def raises_only_failure[S: Session, **P, R](
    method: Callable[Concatenate[S, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, R]]:
    """Run a method of a session within `bus_errors_as_failures`."""

    @wraps(method)
    async def call(session: S, /, *arguments: P.args, **options: P.kwargs) -> R:
        with bus_errors_as_failures(session):
            return await method(session, *arguments, **options)

    return call


def _describe_outage(session: Session, error: BusError) -> str:
    url = Settings(nats_url=session.url).nats_url_shown
    if isinstance(error, BusUnreachable):
        return f"lost the connection to NATS at {url}: {error}"
    if isinstance(error, NoResponders) and session.bus.statistics().is_hub:
        return str(error)  # the hub has responded, but the host is not connected
    return f"NATS at {url} did not respond: {error}"
