"""The framework of a service process: startup and shutdown, host ownership, health checks and events.

It knows nothing of PCI. Start with `_process` (the startup order), then `_service` (the work while a host is owned) and
`_ownership`.
"""

from ._context import ServiceContext
from ._event_publisher import EventPublisher
from ._health import ServedHost
from ._ownership import HostOwnership
from ._process import PrerequisiteCheck, ServiceProcess, launch_process
from ._process_gauges import actor_gauges
from ._service import HostRunner, run_service, serve_hosts
