"""Detection of error storms: too many recoveries in a minute (docs/design/leases.md#storms)."""

from holdfast.services.coordinator.decisions.storms import RecoveryStormDetector
from holdfast.shared.pcie import Address

PORT, OTHER = Address.parse("00:01.0"), Address.parse("00:02.0")


def test_sixth_recovery_within_the_window_exceeds_the_limit() -> None:
    storms = RecoveryStormDetector(5, 60.0)
    for second in range(5):
        assert not storms.is_storm_limit_reached(PORT, second)
        storms.record_recovery(PORT, second)
    assert storms.is_storm_limit_reached(PORT, 5.0)
    assert not storms.is_storm_limit_reached(OTHER, 5.0)
    assert storms.is_storm_limit_reached(PORT, 59.9)
    assert not storms.is_storm_limit_reached(PORT, 60.0), "the first is a minute old"


def test_counts_are_restored_from_journal_and_reset_on_release() -> None:
    storms = RecoveryStormDetector(2, 60.0)
    storms.record_recovery(PORT, 100.0)
    ages = storms.record_recovery(PORT, 130.0)
    assert ages == (0.0, 30.0)
    successor = RecoveryStormDetector(2, 60.0)
    successor.restore_counts(PORT, [age + 20 for age in ages], 1000.0)
    assert successor.is_storm_limit_reached(PORT, 1009.0)
    assert not successor.is_storm_limit_reached(PORT, 1010.0)
    successor.record_recovery(PORT, 1010.0)
    successor.reset_count(PORT)
    assert not successor.is_storm_limit_reached(PORT, 1010.0)
