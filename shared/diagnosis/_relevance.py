"""Decide whether lines that were added to a long log can change its diagnosis."""

from collections.abc import Collection, Iterator

from holdfast.shared.kernel_log import KernelLog, LogEvent, logged

from ._tree import driver_family
from ._unrecognised import is_unrecognised
from .kinds import PCI_DRIVERS_WITHOUT_ADDRESS


def list_pci_drivers(log: KernelLog) -> set[str]:
    """Return the families of the drivers whose lines count even without an address."""
    return set(map(driver_family, (*PCI_DRIVERS_WITHOUT_ADDRESS, *(driver for _, driver in log.mentions))))


def select_relevant_events(log: KernelLog, pci_drivers: Collection[str]) -> Iterator[LogEvent]:
    """Yield the events, except for the errors of other subsystems, which count only in an excerpt."""
    for event in (*log.events, *(flood.last_event for flood in log.floods)):
        is_foreign = (
            isinstance(event, logged.ClassifiedLine)
            and is_unrecognised(event)
            and (event.function, event.instance) == (None, None)
            and event.driver != "INFO"  # a hung task, whose trace may follow
            and driver_family(event.driver) not in pci_drivers
        )
        if not is_foreign:
            yield event


def may_change_diagnosis(added: KernelLog, pci_drivers: Collection[str]) -> bool:
    """Return False if the `added` lines do nothing but advance the clock of a log with these drivers."""
    return bool(added.mentions or added.broken_lines) or any(True for _ in select_relevant_events(added, pci_drivers))
