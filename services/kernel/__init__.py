"""Publish the Linux kernel's own PCIe activity on NATS, and bind and unbind drivers for the coordinator.

This service runs as root beside the kernel, and makes no decisions about a port. While the kernel is working on one, it
holds a lease there in the name of `kernel`. Start with `reader`, whose events `router` distributes:

- A recovery passes through three modules. `recovery_parser` derives it from the log. `recovery_store` writes it to the
  checkpoint, and waits for no other service. `recovery_publisher` then publishes it and holds its lease.
- `driver_failures` keeps the result for each driver.
- `host` rereads devices and slots, for which it waits for the fabric.
"""

__all__: list[str] = []
