"""Read the events from which the evaluator counts the recent errors of each card."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.health_rules.error_history import (
    CONTEXT_PATTERNS,
    OUTAGE_START_TYPES,
    classify_outage_start,
    count_correctable,
    count_errors,
)
from holdfast.shared.health_rules.stability import (
    CORRECTABLE_PERIOD_S,
    SLOWEST_LINK,
    ErrorCounts,
    ErrorKind,
    select_link_rate,
    select_over_limit,
)
from holdfast.shared.pcie import Address, Identity, LinkRate, Topology, is_answered
from holdfast.shared.pcie.registers import LINK_CAPABILITIES, LINK_STATUS
from holdfast.shared.protocol.config_access import read_op
from holdfast.shared.protocol.events import DeviceAdded, Event, EventType
from holdfast.shared.protocol.fabric import HostTopology
from holdfast.shared.runtime import wall_clock

from ._session import Session

_MAX_EVENTS: Final = 10_000  # of each query; a flood has reached every sensible limit long before
_MAX_DISORDER: Final = timedelta(seconds=60)  # among the events of one type and service


async def read_error_counts(session: Session, host: HostTopology) -> ErrorCounts:
    """Count the errors. A host on which no card can have reached a limit takes only two queries. Raises BusError."""
    limits = host.error_limits
    starts = await _read_recent(session, OUTAGE_START_TYPES, limits.period_s)
    correctable = await _read_recent(session, (EventType.ERROR_CORRECTABLE,), CORRECTABLE_PERIOD_S)
    topology = host.topology
    upper_bounds = defaultdict[Address, Counter[ErrorKind]](Counter)
    for event in (*starts.values(), *correctable.values()):
        kind = classify_outage_start(event)
        count = count_correctable(event)
        if kind or count:  # by tree, because the recovery of a root port may be due to a card below a switch
            upper_bounds[topology.path_to_root(event.port)[-1]].update(
                {kind: 1} if kind else {ErrorKind.CORRECTABLE: count}
            )
    tops = [top for top, counts in upper_bounds.items() if select_over_limit(counts, limits, SLOWEST_LINK)]
    ports = [
        function.address
        for top in tops
        for function in topology.subtree(top)
        if function.is_port or function.address == top
    ]
    context: dict[int, Event] = {}
    for port in ports:  # one by one, so that the server filters out the operations on other ports
        context |= await _read_recent(session, CONTEXT_PATTERNS, limits.period_s, port)
    identities = await _read_earlier_identities(session, context)
    history = (event for _, event in sorted((context | correctable | starts).items()))
    by_port = count_errors(history, topology, identities) if ports else {}
    rates = {
        port: rate
        for port, counts in by_port.items()
        if limits.follows_link
        and ErrorKind.CORRECTABLE in select_over_limit(counts, limits, SLOWEST_LINK)
        and (rate := await _read_link_rate(session, topology, port)) is not None
    }
    return ErrorCounts(by_port, limits, rates)


async def _read_link_rate(session: Session, topology: Topology, address: Address) -> LinkRate | None:
    """Return the rate of a port's link; None if it is no port, or is gone."""
    if (port := topology.find(address)) is None or not port.is_port:
        return None
    try:
        status, capabilities = await session.read(read_op(port, row) for row in (LINK_STATUS, LINK_CAPABILITIES))
    except Failure as failure:
        if failure.code is not ExitCode.ABSENT:
            raise
        return None
    if is_answered(status) and is_answered(capabilities):
        return select_link_rate(port, status, capabilities, topology)
    return None


async def _read_recent(
    session: Session, kinds: Sequence[str], period_s: float, port: Address | str = "*"
) -> dict[int, Event]:
    """Return the events of the last period by sequence number, but none from before the clock was set back.

    A service may store its events much later than the others, but those of one type are in order.
    """
    now = wall_clock()
    period = timedelta(seconds=period_s)
    oldest = now - 2 * period
    recent: dict[int, Event] = {}
    later_by_source: dict[tuple[str, str], datetime] = {}
    async for sequence, event in session.read_events_newest_first(kinds, (port,), stored_after=oldest):
        source = event.service, event.what
        latest = later_by_source.get(source, now + period) + _MAX_DISORDER  # the host's clock may be ahead of this one
        if not oldest <= event.at <= latest or len(recent) == _MAX_EVENTS:
            break
        later_by_source[source] = event.at
        if event.at >= now - period:
            recent[sequence] = event
    return recent


async def _read_earlier_identities(session: Session, context: dict[int, Event]) -> dict[Address, Identity]:
    """Return the identity that each card had before it was added again."""
    identities = {}
    for port in {event.port for event in context.values() if event.what is EventType.DEVICE_ADDED}:
        first = min(sequence for sequence, event in context.items() if event.port == port)
        earlier = session.read_events_newest_first((EventType.DEVICE_ADDED,), (port,), before_sequence=first)
        async for _, event in earlier:
            if (added := event.read(DeviceAdded)) and (added.function.device, added.function.function) == (0, 0):
                identities[added.function] = added.identity
                break
    return identities
