"""The name of `base.requirements` up to 0.8.0. A running process of those releases has no finder for moved modules."""

import sys

from holdfast.shared.base import requirements

sys.modules[__name__] = requirements
