"""Entry point of the hotplug service: `python -m holdfast.services.hotplug`."""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

from holdfast.services.hotplug.host import serve_host
from holdfast.shared.runtime.service import run_service

if __name__ == "__main__":
    run_service("hotplug", serve_host)
