"""Messages between `holdfast hold` and its keeper: one JSON array per line, over a socket pair."""

import json
from enum import StrEnum
from typing import Any, Final, NamedTuple

# In the environment of a hold's processes. The key authenticates their requests, and identifies them.
LEASE_KEY_ENV_VARIABLE: Final = "HOLDFAST_LEASE_KEY"
LEASE_SESSION_ENV_VARIABLE: Final = "HOLDFAST_LEASE_SESSION"  # only the tool has it: the id of the session it began in


class KeeperPlan(NamedTuple):
    """The first message to the keeper."""

    before: list[str] | None
    command: list[str]
    after: list[str] | None
    max_s: float | None  # for each of the three steps
    detached_wait_s: float  # for processes of the command that have left its session, and do not use the cards
    ports: list[str]  # those that are held
    kill_after_s: float | None  # without an acknowledged heartbeat; None: the tool outlives its lease and its client
    client_process_group: int  # gets the terminal back
    inherited_sockets: tuple[str, int, int] | None  # the arguments of LivenessAndStopSockets.inherit


class HoldStep(StrEnum):
    """The programs that run under a hold, in order."""

    BEFORE = "--before"
    COMMAND = "command"
    AFTER = "--after"


class KeeperCommand(StrEnum):
    """A message from the client to the keeper."""

    START_STEP = "start"  # the reply to READY: the lease was confirmed
    SKIP_STEP = "skip"  # the other reply
    HEARTBEAT_ACKNOWLEDGED = (
        "heartbeat"  # with the time at which an acknowledged heartbeat was sent, on CLOCK_MONOTONIC
    )
    FORWARD_SIGNAL = "signal"  # with a signal that the client has received
    KILL_TOOL = "stop"  # kill the tool, and start no further step


class KeeperReport(StrEnum):
    """A message from the keeper to the client. Its first argument is the HoldStep."""

    READY_TO_START = "ready"  # may the step start?
    STARTED = "started"  # with its PID, which is also its process group
    BACKGROUND_PROCESSES = "background"  # with the processes that are still running after the command has exited
    CARD_IN_USE = "card_in_use"  # with the daemons for which the hold lasts longer, because they use a card
    BLOCKED_IN_KERNEL = "blocked"  # killed, but still in a system call
    KILL_NOT_PERMITTED = "not_permitted"  # cannot be killed
    ENDED = "ended"  # with a StepResult, the exit code, and an error text
    FINISHED = "finished"  # the last report, unless the keeper is killed


class StepResult(StrEnum):
    """How a step ended."""

    EXITED = "exited"
    SIGNALLED = "signalled"  # it exited after the client had passed on a signal
    NOT_STARTED = "not_started"
    KILLED_BY_MAX_TIME = "overdue"  # killed by --max
    KILLED_ON_REQUEST = "stopped"  # killed by STOP or by `lease break`
    KILLED_WITHOUT_HEARTBEAT = "unacknowledged"  # killed by `kill_after_s`
    LEFT_DAEMON_RUNNING = "detached"  # it left a daemon running for longer than `detached_wait_s`


def encode_message(*fields: Any) -> bytes:
    """Return one message as a line."""
    return json.dumps(fields).encode() + b"\n"
