"""The lease commands and queries: open, execute, take over, close, and resume after a restart.

Each command decides from the fabric's state and awaits its effects in order: persist first, then access the hardware.
It never replies before the ledger is synced, and waits for nothing but a hotplug command in flight. Start with
`commands`, then `opening`, which names the modules that it uses, and `closing`, which also has
`resume_interrupted_work`.
"""
