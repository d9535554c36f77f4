#!/usr/bin/env -S python -IS
"""The compose files' health check: query /readyz at the given ports, or at that of HOLDFAST_HEALTH.

The reply goes to the container's health log, so `docker inspect` shows why a service is not ready. The check runs every
few seconds beside each service, so it imports nothing from Holdfast.
"""

import http.client
import os
import sys

ANSWER_S = 2.0
READY = 200


def main() -> int:
    """Return 0 if every service is ready, else 1."""
    ports = sys.argv[1:] or [os.environ["HOLDFAST_HEALTH"].rpartition(":")[2]]
    return 0 if all(is_ready(int(port)) for port in ports) else 1


def is_ready(port: int) -> bool:
    """Query one service, and print its reply."""
    service = http.client.HTTPConnection("127.0.0.1", port, timeout=ANSWER_S)
    try:
        service.request("GET", "/readyz")
        answer = service.getresponse()
        sys.stdout.write(answer.read().decode())
    except (OSError, http.client.HTTPException) as error:
        sys.stdout.write(f"port {port} does not answer: {error}\n")
        return False
    return answer.status == READY


if __name__ == "__main__":
    sys.exit(main())
