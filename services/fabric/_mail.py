"""What the fabric's one actor is told: requests, and what the hardware says by itself."""

from collections.abc import Callable
from typing import Final, TypeAlias

import msgspec

from shared.protocol import fabric
from shared.protocol.fabric import Role
from shared.protocol.routes import ROUTES
from shared.runtime import Endpoints, Request

from .hardware import HardwareEvent

_OURS: Final = "pcie.{host}.fabric."
_WITH_ROLE: Final = 2  # words after it: the role of the asker, then the command


class RoleRequest(msgspec.Struct, frozen=True):
    """A request, and the role that its subject says; None for questions."""

    request: Request
    role: Role | None

    @property
    def fenced(self) -> bool:
        """Whether it is a command about a lease, which id or token keep from doing harm when it is done late."""
        return self.role is not None and not isinstance(self.request.message, fabric.Acknowledge)

    @property
    def urgent(self) -> bool:
        """Whether it comes before what is done for ports that have their mask: the mask of one that has failed, or a beat."""
        if isinstance(self.request.message, fabric.Open):
            return self.request.message.rank is fabric.Rank.RECOVERY
        return isinstance(self.request.message, fabric.Beat | fabric.ClientBeat)


class Looks(msgspec.Struct, frozen=True):
    """Looks that wait, as one message: each interrupt has several services look, and a storm hundreds of their actors."""

    requests: list[Request]


Mail: TypeAlias = RoleRequest | Looks | HardwareEvent


def endpoints(host: str, receive: Callable[[RoleRequest], None]) -> Endpoints:
    """Return every subject of the fabric, with the type of its request, and what hands one to `receive`."""
    found = {}
    for route in ROUTES:
        if route.subject.startswith(_OURS):
            words = route.subject.removeprefix(_OURS).split(".")
            role = Role(words[0]) if len(words) == _WITH_ROLE else None
            found[route.subject.format(host=host)] = (route.message, _handler(receive, role))
    return found


def _handler(receive: Callable[[RoleRequest], None], role: Role | None) -> Callable[[Request], None]:
    return lambda request: receive(RoleRequest(request, role))
