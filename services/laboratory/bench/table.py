"""All benchmarks in the order in which they run, each with its measurements, baselines and targets."""

from typing import Final

from holdfast.shared.examples import DATA_DIRECTORY

from .benchmark import Benchmark, BenchmarkTarget
from .leases import RECOVERY_PORT_COUNT, measure_lease, measure_mask_latency, measure_recovery
from .logs import measure_explain
from .many_hosts import measure_many_hosts
from .messages import measure_codec, measure_request_round_trip
from .rig import make_bench_topology
from .startup import measure_startup
from .storms import STORM_PORT_COUNTS, measure_flood, measure_storm

_DEFAULT_TOPOLOGY: Final = (DATA_DIRECTORY / "lab.toml").read_text(encoding="utf-8")
_RAW_IO_BASELINE: Final = "its raw I/O"
_DELAYS_BASELINE: Final = "its raw I/O and the required delays"
_LINE_LOOP_BASELINE: Final = "a Python loop with one regex"
_ONE_HOST_BASELINE: Final = "a single host"
_IMPORTS_BASELINE_LABEL: Final = "Python with the same imports"

_BENCHMARK_LIST: Final = (
    Benchmark(
        "lease",
        (
            BenchmarkTarget(
                "the three commands",
                _RAW_IO_BASELINE,
                1.5,
                display_title="open, renew and close a lease",
            ),
        ),
        measure_lease,
        _DEFAULT_TOPOLOGY,
    ),
    Benchmark(
        "recovery",
        (
            BenchmarkTarget(
                "less the demanded waits",
                _RAW_IO_BASELINE,
                2.0,
                display_title="recovery without the required delays",
            ),
            BenchmarkTarget("the whole", _DELAYS_BASELINE, 1.1, display_title="whole recovery"),
            BenchmarkTarget(
                "processor time, of all processes",
                _RAW_IO_BASELINE,
                5.0,
                display_title="CPU time of all processes",
            ),
        ),
        measure_recovery,
        make_bench_topology(RECOVERY_PORT_COUNT),
    ),
    Benchmark(
        "mask",
        (
            BenchmarkTarget(
                "the slowest of a hundred",
                _RAW_IO_BASELINE,
                3.0,
                percentile=99,
                display_title="interrupt to mask, slowest of 100",
            ),
            BenchmarkTarget(
                "the longest",
                "2100 ms (a shared work queue in Linux, 2018)",
                1.0,
                display_title="longest delay of a recovery by hotplug",
            ),
        ),
        measure_mask_latency,
        make_bench_topology(2),
    ),
    Benchmark(
        "storm",
        (
            BenchmarkTarget(
                "64 ports, until the last has resumed",
                _DELAYS_BASELINE,
                2.0,
                display_title="64 ports, until all resume",
            ),
            BenchmarkTarget(
                "the last mask of 64 ports", _RAW_IO_BASELINE, 3.0, display_title="64 ports, until all are masked"
            ),
            BenchmarkTarget(
                "processor time of each of 256 ports",
                "a single port",
                1.2,
                display_title="256 ports, CPU time per port",
            ),
        ),
        measure_storm,
        make_bench_topology(max(STORM_PORT_COUNTS)),
    ),
    Benchmark(
        "flood",
        (
            BenchmarkTarget(
                "until it has resumed",
                "the same recovery without the flood",
                1.5,
                display_title="recovery during an error flood",
            ),
        ),
        measure_flood,
        make_bench_topology(2),
    ),
    Benchmark(
        "fleet",
        (
            BenchmarkTarget(
                "until a host's devices are registered, of 100",
                _ONE_HOST_BASELINE,
                1.2,
                display_title="100 hosts, device registration per host",
            ),
            BenchmarkTarget(
                "a minute at rest",
                _ONE_HOST_BASELINE,
                1.2,
                display_title="100 hosts, idle CPU time per host and minute",
            ),
            BenchmarkTarget("a recovery", _ONE_HOST_BASELINE, 1.2, display_title="100 hosts, CPU time per recovery"),
            BenchmarkTarget(
                "memory of a port", _ONE_HOST_BASELINE, 1.2, unit="KB", display_title="100 hosts, memory per port"
            ),
        ),
        measure_many_hosts,
    ),
    Benchmark(
        "start",
        (
            BenchmarkTarget("holdfast status", "importing nats and click, and one request", 2.4),
            BenchmarkTarget("a service", _IMPORTS_BASELINE_LABEL, 2.0, display_title="start of one service"),
            BenchmarkTarget("holdfast up", "Python with the same imports, for each process", 2.0),
        ),
        measure_startup,
        _DEFAULT_TOPOLOGY,
    ),
    Benchmark(
        "explain",
        (
            BenchmarkTarget("100 MB of unrelated lines", _LINE_LOOP_BASELINE, 8.0),
            BenchmarkTarget("100 MB of an AER flood", _LINE_LOOP_BASELINE, 12.0),
        ),
        measure_explain,
    ),
    Benchmark(
        "codec",
        (
            BenchmarkTarget(
                "a fact, encoded and decoded",
                "the same dict with plain msgpack",
                2.0,
                display_title="encode and decode an event",
            ),
        ),
        measure_codec,
    ),
    Benchmark(
        "bus",
        (
            BenchmarkTarget(
                "a request over the bus, and its answer", "plain nats-py", 2.0, display_title="NATS request and reply"
            ),
        ),
        measure_request_round_trip,
        make_bench_topology(1),
    ),
)
BENCHMARKS: Final = {benchmark.name: benchmark for benchmark in _BENCHMARK_LIST}
