"""Read config space as real hardware allows (contributing/hardware-rules.md).

- `guard` decides which requests a function may get. It does no I/O, so it runs on sysfs and on the simulator alike.
- `layout` says where a function's capabilities are, and `link` when a link may be used.
- `pins` decides what a slot's presence pins prove.
- `sysfs` is the only code that opens a function's `config` file.

The watchdog uses this package, so it imports only the standard library.
"""
