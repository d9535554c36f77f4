"""Guard the Python processes that a fast test starts. Their PYTHONPATH has this directory."""

import host_guard

host_guard.install()
