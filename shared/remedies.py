"""Make the commands in a message safe to paste: every host has the same PCI addresses.

Services and rules word their remedies without a host. The program that shows one adds it, because only that program
knows how its user reaches the host.
"""

import os
import re
from contextvars import ContextVar
from shlex import quote
from typing import Final, NamedTuple, Self

from .target import DEFAULT_HOST, DEFAULT_NATS_URL, LOCAL_MODE_HOST_NAME

# The one remedy for a device that is dead or lost. It takes the device, or the port above it.
ESCALATE_COMMAND: Final = "holdfast reset {} --escalate"
_ESCALATION: Final = re.compile(r"holdfast reset(?= \S+ --escalate)")
_READ_ONLY_NOTE: Final = " (mode observe refuses a reset: first set HOLDFAST_MODE=guard in /etc/holdfast/holdfast.conf, and restart the services)"
# The options go before the arguments: if a terminal wraps a command, no first part of it acts on another host.
_REMOTE_COMMAND: Final = re.compile(
    r"(?<![\w/.-])holdfast (?:(?:lease|quarantine) (?:list|show|break|release)|power (?:on|off)|audit|doctor|dump|history"
    r"|hold|inject|leases|logs|reset|status|timeline|topology|watch)(?![\w-])"
    r"(?![^`;\n]* --(?:host|nats|all-hosts|local|sysfs|lspci)\b)"
)
# These act on the machine on which they are typed. So does the tool of a hold.
_LOCAL_COMMAND: Final = re.compile(
    r"holdfast (?:check|explain|hold|ledger|selftest)|holdfast [^`;]* --(?:local|sysfs)|python -m |/sys/|/run/"
    r"|\b(?:setpci|systemctl|journalctl|modprobe|rmmod) "
)
_URL_CREDENTIALS: Final = re.compile(r"//[^/,]*@")


class RemedyTarget(NamedTuple):
    """The host that a message is about, and the URL that its commands need. Each is empty if it goes without saying.

    `is_local`: the host has no services, so a reset needs `--local`.
    """

    host: str = ""
    url: str = ""
    is_local: bool = False

    @classmethod
    def from_connection(cls, host: str, url: str, *, is_hub: bool) -> Self:
        """Name every host but the simulator's default one. A message may be pasted far from where it was printed."""
        if host == LOCAL_MODE_HOST_NAME and not is_hub:
            return cls(is_local=True)
        is_default = host == DEFAULT_HOST == os.environ.get("HOLDFAST_HOST", DEFAULT_HOST) and not is_hub
        needs_url = url != os.environ.get("HOLDFAST_NATS_URL", DEFAULT_NATS_URL)
        return cls("" if is_default else host, _URL_CREDENTIALS.sub("//", url) if needs_url else "")

    @property
    def on_host(self) -> str:
        """The words that name the host at the end of a prompt or a result."""
        return self.host and f" on host {self.host}"

    def qualify(self, text: str) -> str:
        """Add the host to each command that accepts one, and say where to run the others. Idempotent."""
        if self.is_local:
            return _ESCALATION.sub(r"\g<0> --local", text)
        options = "".join(
            f" --{name} {quote(value)}" for name, value in (("host", self.host), ("nats", self.url)) if value
        )

        text = _REMOTE_COMMAND.sub(lambda match: match[0] + options, text)
        text, note = (
            text.replace(" on this host", self.on_host or " on this host"),
            f" (log in to host {self.host} for this)",
        )
        return text + note if self.host and note not in text and _LOCAL_COMMAND.search(text) else text


def has_escalation(text: str) -> bool:
    """Return whether a text advises `ESCALATE_COMMAND`, and no option has been added to that yet."""
    return _ESCALATION.search(text) is not None


def note_read_only_mode(text: str) -> str:
    """Say what must precede an escalation on a host in mode observe. Idempotent; call it before `qualify`."""
    return text + _READ_ONLY_NOTE if has_escalation(text) and _READ_ONLY_NOTE not in text else text


# That of the session which a command has open.
current_remedy_target: Final[ContextVar[RemedyTarget]] = ContextVar("remedy_target", default=RemedyTarget())  # noqa: B039 - immutable
