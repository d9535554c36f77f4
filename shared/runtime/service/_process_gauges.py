"""What every process can say at a scrape: its bus, and what it is to each of its hosts."""

from collections.abc import Iterable, Iterator

from shared.runtime._actor import ActorStatistics
from shared.runtime.bus import BusStatistics
from shared.runtime.metrics import Reading
from shared.runtime.metrics import _gauges as gauges

from ._health import Health, OwnerRole

_NO_BUS = BusStatistics(reconnects=0, malformed=0, slow=0, facts_pending=0, connected=False)


def process_gauges(health: Health) -> Iterator[Reading]:
    """Yield the state of the bus, and of every host."""
    bus = _NO_BUS if health.bus is None else health.bus.statistics()
    yield gauges.BUS_CONNECTED.reads(bus.connected)
    yield gauges.BUS_RECONNECTS.reads(bus.reconnects)
    yield gauges.BUS_MALFORMED.reads(bus.malformed)
    yield gauges.BUS_SLOW.reads(bus.slow)
    yield gauges.FACTS_PENDING.reads(bus.facts_pending)
    for host, served in health.hosts.items():
        role = served.health().role
        if role is OwnerRole.SERVING:
            continue  # there is no owner in this role, and no standby
        yield gauges.OWNER.reads(role is OwnerRole.OWNER, host)
        yield gauges.STANDBY.reads(role is OwnerRole.STANDBY and bus.connected, host)


def actor_gauges(host: str, actor: str, actors: Iterable[ActorStatistics]) -> Iterator[Reading]:
    """Yield the figures of all actors of one kind."""
    depths = [mailbox.depth for mailbox in actors]
    yield gauges.ACTORS.reads(len(depths), host, actor)
    yield gauges.MAILBOX_DEPTH.reads(max(depths, default=0), host, actor)
