"""The Linux side of mode protect: which slots can be taken from pciehp, when the kernel is busy, and the watchdog."""

from ._activity import may_be_passed_through, sample_activity, unconfigured_functions
from ._support import host_support, protect_obstacles
from ._watchdog import Watchdog
