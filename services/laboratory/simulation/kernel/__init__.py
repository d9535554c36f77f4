"""A model of the host's Linux kernel for mode protect: its device list, AER and DPC recovery, and pciehp.

Unlike the models in `rivals`, it runs below the real services, which reach it through the fabric's `Kernel` protocol.
"""

from ._devices import KernelDevice
from ._kernel import SimulatedKernel
