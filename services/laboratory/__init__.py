"""Test tooling: `up`, simulation runs, scenarios, replays and benchmarks. No daemon imports it."""
