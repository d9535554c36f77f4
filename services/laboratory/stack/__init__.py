"""A stack: all of Holdfast on one machine with simulated hardware, for `holdfast up` and for experiments.

Only `up --real` drives the host's own hardware. No process outlives the stack. Start with `subprocess_stack`;
`experiment` adds a session, records every event, and detects when all recoveries have finished. The `scenario` package
checks a run against a file.
"""
