"""Run the coordinator: `python -m holdfast.services.coordinator`."""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

from holdfast.services.coordinator.host import serve_host
from holdfast.shared.runtime.service import run_service

if __name__ == "__main__":
    run_service("coordinator", serve_host)
