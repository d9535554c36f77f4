"""The options that many commands have: said once, so that they are called and explained the same everywhere."""

import math
from contextvars import ContextVar
from typing import Annotated, Final

import typer

from services.console.terminal import Credentials, UsageError

from ._duration import duration_option

WORDS_AFTER_DASHES: Final = "holdfast.words_after_dashes"  # in the `meta` of a command's context: how many follow `--`

Despite = Annotated[
    list[str] | None,
    typer.Option(
        help="Go on although this is in use below: a mount point, volume, or interface, as the refusal names it."
    ),
]
HostName = Annotated[str, typer.Option("--host", envvar="HOLDFAST_HOST", help="The host.")]
Json = Annotated[bool, typer.Option("--json", help="JSON for programs; one document per line.")]
Verbose = Annotated[
    bool, typer.Option("--verbose", help="Register writes and bookkeeping, too, with all their fields.")
]
Port = Annotated[str, typer.Argument(help="A port or its device: 0000:3b:00.0, 3b:00.0, Slot(4), or a serial number.")]
Simulate = Annotated[bool, typer.Option("--simulate", help="In one process and in virtual time: waits cost nothing.")]
Timeout = Annotated[float, duration_option("--timeout", minimum_s=0.1, help="How long to wait for the outcome.")]
Url = Annotated[str, typer.Option("--nats", envvar="HOLDFAST_NATS_URL", metavar="URL", help="URL of the NATS server.")]
Wait = Annotated[
    float, duration_option("--wait", help="How long to wait if the port is leased or a service is restarting.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before something is changed.")]


# What the help of every command ends with.
HELP: Final = (
    "Exit codes: 0 ok, 1 internal error, 2 usage, 3 refused by policy or interlock, 4 lease held by another, "
    "5 device absent, 6 device replaced, 7 recovery failed, or `doctor`, `audit` or `check` found something, "
    "8 bus or service unreachable, or outcome not known within --timeout, 76 bus not to be trusted, 77 not permitted, 124 killed by "
    "`hold --max`. `hold` passes the code of its command through. What is ended by signal n ends with 128 + n."
)

# What the options before the command say.
credentials: Final[ContextVar[Credentials]] = ContextVar("credentials", default=Credentials())  # noqa: B039 - it is frozen


def check_seconds(option: str, seconds: float | None) -> None:
    """Refuse a time that is no number. Raises Failure, naming the option."""
    if seconds is not None and not math.isfinite(seconds):
        raise UsageError(f"{option} {seconds:g}: give a number of seconds")
