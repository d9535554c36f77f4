"""The `holdfast` command, for operators and scripts.

It is an ordinary NATS client and owns no state. It never accesses a register or writes a record: it sends requests to
the services that do, and prints their replies. Start with `data/commands.toml`, which lists every command and the
function that implements it. Each of these modules imports only those below it:

    commands   one module for each command: status, reset, hold, explain, keys …
    audit      checks of port registers
    asyncapi   the AsyncAPI description of all messages
    outcome    runs a recovery for a command and prints the verdicts
    offline    register dumps and sysfs trees, read without the services
    local      the option `--local`

The code that it has in common with the laboratory's commands and the web UI is in `shared`: see `command`, `terminal`
and `history` there.
"""
