"""Bind or unbind pciehp at the moment at which no reset of the card is running.

A driver can reset its slot at any time, through pci_reset_bus(), and user space cannot prevent that. If pciehp is
unbound during such a reset, the kernel frees memory that the reset still uses. If it is bound, it removes the card.

The kernel blocks a config read for the length of a reset. So the write follows such a read at once, and only a reset
that begins during the write itself can still collide.

The fabric runs this file as a program, because an unbind can block for hours: after_resets.py FILE SERVICE CONFIG...
It therefore imports only modules that are built into the interpreter.
"""

import os
import sys
import time

# A read that takes longer may have ended long ago, if this thread has had to wait for a processor or the interpreter.
_PROMPT_READ_S = 0.001
_MAX_READS = 50


def write_after_resets(file: str, service: str, configs: list[str]) -> None:
    """Write a service's name to pciehp's `bind` or `unbind`. `configs`: those of the card. Raises OSError."""
    line = service.encode()
    descriptors = [os.open(file, os.O_WRONLY | os.O_CLOEXEC)]
    try:
        for config in configs:
            try:
                descriptors.append(os.open(config, os.O_RDONLY | os.O_CLOEXEC))
            except (FileNotFoundError, NotADirectoryError):
                continue  # the function has been removed
        target, card = descriptors[0], descriptors[1:]
        for _ in range(_MAX_READS):
            if _read_promptly(card):
                break
        os.write(target, line)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def _read_promptly(card: list[int]) -> bool:
    """Read each function's config space, and return whether that took no longer than it does without a reset."""
    deadline = time.monotonic() + _PROMPT_READ_S * len(card)
    for descriptor in card:
        try:
            os.pread(descriptor, 1, 0)
        except OSError:
            continue  # the function has been removed
    return time.monotonic() <= deadline or not card


if __name__ == "__main__":
    try:
        write_after_resets(sys.argv[1], sys.argv[2], sys.argv[3:])
    except OSError as error:
        sys.exit(f"{sys.argv[1]}: {error.strerror}")
