"""PCI-aware code that the services share: port actors, the fabric client, driver calls and the registry.

Nothing here makes decisions about devices. Start with `_port_actors` (when an actor reconciles) and `_fabric_client`
(after a timeout, the outcome of a command is *unknown*).
"""

from typing import TYPE_CHECKING

from holdfast.shared.base.lazy import make_lazy_getattr

from ._driver_calls import DriverCallServer
from ._fabric_client import FabricClient, FencedError, LeaseHandle, keep_alive
from ._fabric_reader import FabricReader, RefusedError
from ._registry import DeviceRegistry
from ._send import send_request

if TYPE_CHECKING:
    from ._driver import call_driver
    from ._port_actors import PortActor, PortActorSupervisor, WakeReason
    from ._recovery_request import request_recovery
else:  # the kernel service runs as root, and needs none of these
    __getattr__ = make_lazy_getattr(
        __name__,
        {
            "._driver": ("call_driver",),
            "._port_actors": ("PortActor", "PortActorSupervisor", "WakeReason"),
            "._recovery_request": ("request_recovery",),
        },
    )
