"""The real services, NATS and the command on a host with thousands of functions, whose /sys and /proc are generated.

`tree` writes the host, `kernel` reacts to writes as Linux would, `service` runs one service over both, and `stack`
starts everything and measures it. `python -m tests.large_host` is the benchmark of contributing/benchmarks.md.
"""
