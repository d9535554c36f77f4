"""The BARs of a function that decodes memory, after the kernel has restored what it read while the link was down."""

import pytest

from holdfast.shared.pcie import NO_ANSWER
from holdfast.shared.recovery import is_unconfigured

DECODING = 0x0006


@pytest.mark.parametrize(
    "bars",
    [(0xFFFF_FFF0,), (0xFFFF_C004, NO_ANSWER), (0xFC00_0000, 0x0000_000C, 0xFFFF_FFE0, 0, 0, 0xFFFF_FF81)],
    ids=["32 bits", "64 bits", "GPU"],
)
def test_bars_that_hold_their_sizes_are_unconfigured(bars):
    assert is_unconfigured((*bars, DECODING))


@pytest.mark.parametrize(
    "bars",
    [(0, 0), (0xFE00_0000,), (0xFFF0_000C, 0x383F), (0xFF60_0000,), (0xFFFF_0000, 0xD000_0000), (NO_ANSWER, NO_ANSWER)],
    ids=["none", "low", "top of a high window", "no size", "only one", "silent"],
)
def test_addresses_that_resemble_sizes_are_configured(bars):
    assert not is_unconfigured((*bars, DECODING))
