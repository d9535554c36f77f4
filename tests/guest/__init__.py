"""Tests on a real Linux kernel, in a QEMU guest with hotplug slots. The guest is emulated, so it runs anywhere.

The guest's root is this machine's `/`, read-only below an in-memory overlay. Everything installed here has the same
path in the guest, and no change in the guest is kept. A test runs outside the guest. It uses the guest's shell as the
host under test, and QEMU's monitor to insert cards, press buttons and inject errors.

Start with `test_bed.py`, then `guest.py`. `make test-guest` runs them; GUEST_KERNEL=7.3 selects another kernel.
"""
