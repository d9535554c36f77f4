"""Translate nats-py's exceptions into their meaning for a request: not sent, not executed, or unknown."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import nats.errors
import nats.js.errors

from ._bus import BusError, BusUnreachable, NoReply, NoResponders, NotPermitted, StoreRejected
from ._nats_client import NatsPermissionError, PatchedNatsClient, describe_error

# Error codes of the JetStream API (nats-server, server/errors.json).
WRONG_LAST_SEQUENCE_CODES: Final = (10071, 10164)
STREAM_NOT_FOUND: Final = 10059
STREAM_NAME_IN_USE: Final = 10058
INSUFFICIENT_STORAGE_CODE: Final = 10047  # the size limit of a new stream exceeds what the server may store
NOT_CLUSTERED_ERROR_CODE: Final = 10074  # a standalone server was asked for more than one replica
# The account's or the server's storage limit is reached, JetStream is disabled, or the write to the file failed.
_STORE_FAILED_CODES: Final = (10002, 10023, 10076, 10077)

_NOT_SENT_ERRORS: Final = (
    nats.errors.OutboundBufferLimitError,
    nats.errors.ConnectionClosedError,
    nats.errors.ConnectionDrainingError,
    nats.errors.ConnectionReconnectingError,
)
_NOT_EXECUTED_ERRORS: Final = (
    nats.errors.NoRespondersError,
    nats.js.errors.NoStreamResponseError,
    nats.js.errors.ServiceUnavailableError,
)


def _pending_cancellations() -> int:
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


@contextmanager
def translate_errors(client: PatchedNatsClient, subject: str) -> Iterator[None]:
    """Fail at once if the connection is down, and translate nats-py's exceptions into BusError.

    Also restore lost cancellations: nats-py swallows `CancelledError` in several places, such as a flush. The task
    would then send heartbeats forever, or be awaited forever.
    """
    if not client.can_send:
        raise client.auth_error or BusUnreachable(f"{subject}: not connected to NATS; nothing was sent")
    before = _pending_cancellations()
    try:
        with _as_bus_error(subject):
            yield
    except BusError:
        if _pending_cancellations() > before:
            raise asyncio.CancelledError from None
        raise
    if _pending_cancellations() > before:
        raise asyncio.CancelledError


@contextmanager
def _as_bus_error(subject: str) -> Iterator[None]:
    try:
        yield
    except _NOT_SENT_ERRORS as error:
        raise BusUnreachable(f"{subject}: {describe_error(error)}; nothing was sent") from error
    except _NOT_EXECUTED_ERRORS as error:
        if isinstance(error, nats.js.errors.APIError) and error.err_code in _STORE_FAILED_CODES:
            raise StoreRejected(error.description) from error
        raise NoResponders(f"{subject}: no service is listening") from error
    except NatsPermissionError as error:
        raise NotPermitted(f"{subject}: {error}") from error
    except nats.errors.TimeoutError as error:
        raise NoReply(f"{subject}: timed out; the request may have been executed") from error
    except nats.errors.Error as error:
        raise BusError(f"{subject}: {describe_error(error)}") from error
