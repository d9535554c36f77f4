"""One row of the comparison."""

import statistics
from collections.abc import Sequence
from typing import NamedTuple


class Row(NamedTuple):
    check: str
    linux: str
    protect: str
    target: str
    met: bool  # whether mode protect meets the target


def compare_times(check: str, linux_s: Sequence[float], protect_s: Sequence[float], margin_s: float) -> Row:
    """Return a row whose target is that protect's median exceeds that of Linux by at most `margin_s`."""
    linux, protect = statistics.median(linux_s), statistics.median(protect_s)
    return Row(check, f"{linux:.2f} s", f"{protect:.2f} s", f"at most {margin_s:g} s more", protect - linux <= margin_s)
