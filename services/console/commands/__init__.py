"""The commands, one module for each command or group of related ones.

No command accesses a register or writes a record: each sends a request to the responsible service. To add a command,
write its module here and add a row to `services/console/data/commands.toml`. Start with `reset`. The code shared by all
commands that start a recovery is in `services.console.outcome`.
"""
