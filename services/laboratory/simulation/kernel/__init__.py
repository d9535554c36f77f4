"""A model of the host's Linux kernel (6.1): its device list, drivers, AER and DPC recovery, and pciehp.

Unlike those in `kernel_models`, it runs below the real services. The fabric reaches it through its `Kernel` protocol,
and the kernel service through `HostKernel`. `tests/conformance/kernel` holds it to the same contract as Linux in QEMU.
"""
