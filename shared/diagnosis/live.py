"""What is said of one host now, line by line, and judged together: for whoever hears it as it happens."""

from collections import deque
from typing import Final

from shared.diagnosis import LogFinding, diagnose, vocabulary
from shared.kernel_log import Interpreter, parse
from shared.pcie import Address, AddressError
from shared.protocol import facts

_LINES_MAX: Final = 500  # those that say something; of a longer episode the last ones
_QUIET_S: Final = 60.0  # after so long without a word another episode begins
_HOST_BRIDGE: Final = Address(0, 0, 0, 0)  # where a finding stands whose device nothing but its driver names


class LiveDiagnosis:
    """Keeps what may be evidence. `of_linux`: Linux drives the ports, so a fault of its own can be the reason."""

    def __init__(self, *, of_linux: bool) -> None:
        self._of_linux = of_linux
        self._interpreter = Interpreter(vocabulary)
        self._lines: deque[str] = deque(maxlen=_LINES_MAX)
        self._told: set[tuple[str, tuple[str, ...]]] = set()
        self._last = 0.0

    def hear(self, line: str, at: float) -> bool:
        """Take a line of the kernel's log without its stamps, said `at` so many seconds. Tell whether it may be evidence."""
        if not self._interpreter.understand_soon(line).events:
            return False
        if at - self._last > _QUIET_S:
            self._lines.clear()
            self._told.clear()
        self._last = at
        self._lines.append(f"[{at:12.6f}] {line}")
        return True

    def findings(self) -> tuple[tuple[Address, facts.FindingMade], ...]:
        """Return what the episode shows by now and did not show before, each with the first function that it concerns."""
        found = [
            finding
            for finding in diagnose(parse("\n".join(self._lines), "", vocabulary)).findings
            if (finding.kind, finding.devices) not in self._told and (self._of_linux or finding.solved is None)
        ]
        self._told.update((finding.kind, finding.devices) for finding in found)
        return tuple((_place(finding), _fact(finding)) for finding in found)


def _place(finding: LogFinding) -> Address:
    for name in finding.devices:
        try:
            return Address.parse(name)
        except AddressError:
            continue
    return _HOST_BRIDGE


def _fact(finding: LogFinding) -> facts.FindingMade:
    return facts.FindingMade(
        kind=finding.kind,
        title=finding.title,
        certainty=finding.certainty,
        devices=finding.devices,
        why=finding.cause,
        advice=finding.advice,
        details=finding.details,
        evidence=tuple(quote.text for quote in finding.evidence),
    )


# --- Facts in the words of the kernel's log ---

_OF_THE_PORT: Final = "message received"  # the receiver tells of it, not the function whose errors follow
TOLD: Final[tuple[type[facts.FactData], ...]] = (
    facts.ErrorCorrectable, facts.ErrorNonfatal, facts.ErrorFatal, facts.ErrorIgnored, facts.ContainmentEntered,
    facts.SlotPowerFault,
)  # fmt: skip


def in_words(fact: facts.Fact) -> tuple[str, ...]:
    """Return the lines that Linux would write; none for a fact that is not of the kinds `TOLD`."""
    data = next((data for kind in TOLD if (data := fact.read(kind)) is not None), None)
    port = f"pcieport {fact.port}: "
    match data:
        case facts.ErrorCorrectable() | facts.ErrorNonfatal() | facts.ErrorFatal():
            return tuple((port if _OF_THE_PORT in line else f"pci {data.function}: ") + line for line in data.text)
        case facts.ErrorIgnored() | facts.ContainmentEntered():
            return tuple(port + line for line in data.text)
        case facts.SlotPowerFault():
            return (f"{port}pciehp: Slot({data.slot}): Power fault",)
    return ()
