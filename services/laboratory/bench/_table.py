"""Every benchmark, in the order in which they run: what each measures, beside which floor, and how close it is to come."""

from typing import Final

from services.console.readings import DATA

from ._benchmark import Benchmark, Goal
from ._fleet import fleet
from ._leases import PORTS, lease, mask, recovery
from ._messages import codec, hop
from ._rig import host_of
from ._start import start
from ._storms import SIZES, flood, storm

_USUAL: Final = (DATA / "lab.toml").read_text(encoding="utf-8")
_ONE_HOST: Final = "the same of one host alone"
_IMPORTS: Final = "an interpreter with the same imports"

_ROWS: Final = (
    Benchmark("lease", (Goal("the three commands", "as many bare requests and synced writes", 1.5),), lease, _USUAL),
    Benchmark(
        "recovery",
        (
            Goal("less the demanded waits", "its messages, records and synced writes, bare", 2.0),
            Goal("the whole", "the demanded waits", 1.1),
            Goal("processor time, of all processes", "the same while nothing happens", 5.0),
        ),
        recovery,
        host_of(PORTS),
    ),
    Benchmark(
        "mask",
        (
            Goal("the slowest of a hundred", "a hint, a request and a synced write, bare", 3.0, percentile=99),
            Goal("the longest", "the 2100 ms for which hotplug locked recovery out", 1.0),
        ),
        mask,
        host_of(2),
    ),
    Benchmark(
        "storm",
        (
            Goal("64 ports, until the last has resumed", "one port", 4.0),
            Goal("the last mask of 64 ports", "100 ms", 1.0),
            Goal("processor time of each of 256 ports", "of one port alone", 1.2),
        ),
        storm,
        host_of(max(SIZES)),
    ),
    Benchmark(
        "flood",
        (Goal("until it has resumed", "the same without the flood", 1.5),),
        flood,
        host_of(2),
    ),
    Benchmark(
        "fleet",
        (
            Goal("until a host's devices are registered, of 100", _ONE_HOST, 1.2),
            Goal("a minute at rest", _ONE_HOST, 1.2),
            Goal("a recovery", _ONE_HOST, 1.2),
            Goal("memory of a port", _ONE_HOST, 1.2, unit="KB"),
        ),
        fleet,
    ),
    Benchmark(
        "start",
        (
            Goal("holdfast status", _IMPORTS, 2.0),
            Goal("a service", _IMPORTS, 2.0),
            Goal("holdfast up", "its processes, likewise", 2.0),
        ),
        start,
        _USUAL,
    ),
    Benchmark("codec", (Goal("a fact, encoded and decoded", "the same dict by plain msgpack", 2.0),), codec),
    Benchmark("bus", (Goal("a request over the bus, and its answer", "by nats-py alone", 2.0),), hop, host_of(1)),
)
BENCHMARKS: Final = {benchmark.name: benchmark for benchmark in _ROWS}
