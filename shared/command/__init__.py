"""Run the coroutine of a `holdfast` command: its event loop, its connection to NATS, its signals and its exit code.

Start with `connection`, which adds options and terminal output to `shared.client`.
"""
