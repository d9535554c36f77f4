"""The name of `base.errors` up to 0.8.0. A running process of those releases has no finder for moved modules."""

import sys

from holdfast.shared.base import errors

sys.modules[__name__] = errors
