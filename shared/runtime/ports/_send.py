"""Send a request to another service."""

from typing import TypeVar

from holdfast.shared.protocol import Message, Refused, RoutedRequest
from holdfast.shared.runtime.bus import Bus

Reply = TypeVar("Reply", bound=Message)


async def send_request(bus: Bus, subject: str, request: RoutedRequest[Reply], *, timeout_s: float) -> Reply | Refused:
    """Send a request once, and return its reply. Raises like `Bus.request`."""
    reply: Reply | Refused = await bus.request(subject, request, request.reply_type(), timeout_s=timeout_s)
    return reply
