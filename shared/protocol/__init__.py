"""The protocol between the services: message types, subjects, permissions and the codec. No I/O and no decisions.

Message types are grouped by the service that answers or writes them: `fabric`, `procedures`, `requests`, `events` and
`records`. Start with `routes`, which lists every message with its subject, senders and receivers.
"""

from . import events, fabric, records, requests, subjects
from ._base import (
    CHUNK_CURSOR_HEADER,
    PROTOCOL_VERSION,
    REQUEST_TIMEOUT_HEADER,
    RESTART_ADVICE,
    SERVICE_PROTOCOL_VERSION,
    LeaseRef,
    Message,
    Query,
    Reason,
    Refused,
    RoutedRequest,
    ServiceRequest,
    make_refusal,
)
from ._codec import ProtocolError, VersionError, decode, encode, from_builtins, is_json, to_builtins
