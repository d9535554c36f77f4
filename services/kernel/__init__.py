"""Publish the Linux kernel's own PCIe activity on NATS, and bind and unbind drivers for the coordinator.

This service runs as root beside the kernel, and makes no decisions about a port. While the kernel is working on one, it
holds a lease there in the name of `kernel`. Start with `reader`, whose events `router` distributes:

- `recoveries` follows the kernel's recoveries through its log, and waits for nothing. `recovery_tracker` is its fold,
  `driver_failures` keeps the results, and `recovery_reporter` publishes each recovery and holds its lease.
- `host` rereads devices and slots, for which it waits for the fabric.
"""

__all__: list[str] = []
