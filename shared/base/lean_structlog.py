"""Import structlog without rich and pygments. The `__main__` of a service imports this module first.

structlog loads them if they are installed, for a traceback format that no service uses. That costs each 3 MB.
"""

import sys

if "rich" not in sys.modules:
    sys.modules["rich"] = None  # type: ignore[assignment]  # makes its import fail
    try:
        import structlog  # noqa: F401
    finally:
        del sys.modules["rich"]
