"""Describe a hold whose client has stopped sending heartbeats. Its coordinator keeps the lease fresh meanwhile."""

from datetime import timedelta

from holdfast.shared.protocol.fabric import Lease
from holdfast.shared.runtime import wall_clock
from holdfast.shared.terminal.output import format_time_of_day


def describe_silent_client(lease: Lease) -> str:
    """Return for how long the client has been silent, and when the hold will end."""
    age_s = lease.client_heartbeat_age_s or 0.0
    left_s = lease.effective_client_timeout_s - age_s
    text = f"no heartbeat from the client of this hold for {age_s:.0f} s"
    if left_s <= 0:
        return f"{text}; the hold is ending"
    end = format_time_of_day(wall_clock() + timedelta(seconds=left_s)).partition(".")[0]
    return (
        f"{text}; unless it returns, {lease.port} is unmasked at {end}, in {left_s:.0f} s; "
        f"if its tool has exited, run `holdfast lease break {lease.id}`"
    )
