"""Too many recoveries in a minute (docs/leases.md#storms)."""

from services.coordinator.decisions._storms import Storms
from shared.pcie import Address

PORT, OTHER = Address.parse("00:01.0"), Address.parse("00:02.0")


def test_the_sixth_recovery_in_a_minute_is_one_too_many_and_a_port_that_rests_begins_at_zero() -> None:
    storms = Storms(5, 60.0)
    for second in range(5):
        assert not storms.is_over(PORT, second)
        storms.begin(PORT, second)
    assert storms.is_over(PORT, 5.0)
    assert not storms.is_over(OTHER, 5.0)
    assert storms.is_over(PORT, 59.9)
    assert not storms.is_over(PORT, 60.0), "the first is a minute old"


def test_a_successor_counts_what_the_journal_says_and_a_lifted_port_begins_at_zero() -> None:
    storms = Storms(2, 60.0)
    storms.begin(PORT, 100.0)
    ages = storms.begin(PORT, 130.0)
    assert ages == (0.0, 30.0)
    after = Storms(2, 60.0)
    after.take_over(PORT, [age + 20 for age in ages], 1000.0)
    assert after.is_over(PORT, 1009.0)
    assert not after.is_over(PORT, 1010.0)
    after.begin(PORT, 1010.0)
    after.forget(PORT)
    assert not after.is_over(PORT, 1010.0)
