"""A remedy as a value, and commands that are safe to paste: every host has the same PCI addresses.

`health_rules.remedy_table` chooses the remedy for a fault. Only the program that shows one knows how its user reaches
the host, so it supplies the `RemedyTarget` that builds the command.

A message from a service, or a stored event, is text. Its parts are prose, and commands between backticks. The prose and
the arguments of a command may contain a user's path, so they are never changed. A path with a backtick must be escaped.
"""

import os
import re
import shlex
from contextvars import ContextVar
from enum import StrEnum
from itertools import takewhile
from typing import Final, NamedTuple, Self

import msgspec

from holdfast.shared.settings.target import DEFAULT_HOST, DEFAULT_NATS_URL, LOCAL_MODE_HOST_NAME

_QUOTED_COMMAND: Final = re.compile(r"(?<![^\s(])`([^`]+)`")
# One command of a shell's list or pipeline. A separator within quotes belongs to an argument.
_SIMPLE_COMMAND: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|[^;&|])+""")
_REMOTE_COMMAND: Final = re.compile(
    r"\s*(?:sudo )?holdfast (?:(?:lease|quarantine) (?:list|show|break|release)|power (?:on|off)|audit|doctor|dump"
    r"|history|hold|inject|leases|logs|reset|status|timeline|topology|watch)(?!\S)"
)
_SHELL_WORD: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
_TARGET_OPTIONS: Final = frozenset({"--host", "--nats", "--all-hosts", "--local", "--sysfs", "--lspci"})
# These act on the machine on which they are typed. So does the tool of a hold.
_LOCAL_COMMAND: Final = re.compile(
    r"holdfast (?:check|explain|hold|ledger|selftest)|holdfast [^`;]* --(?:local|sysfs)|python -m |/sys/|/run/"
    r"|\b(?:setpci|systemctl|journalctl|modprobe|rmmod|mdadm|umount|swapoff) "
)
_URL_CREDENTIALS: Final = re.compile(r"//[^/,]*@")


class RemedyAction(StrEnum):
    """What an operator has to do. The values are part of the JSON output."""

    ESCALATE = "escalate"
    RETRAIN = "retrain"
    VENDOR_RESET = "vendor_reset"
    STOP_USERS = "stop_users"
    RESET_IN_VM = "reset_in_vm"
    ADD_TO_ARRAY = "add_to_array"
    CHANGE_MODE = "change_mode"
    INSPECT = "inspect"
    INSERT = "insert"
    RESEAT = "reseat"
    REBOOT = "reboot"
    COLD_BOOT = "cold_boot"


class Remedy(msgspec.Struct, frozen=True):
    """The next step for one fault. `instruction` leads up to `command`, which is empty for a manual step.

    `affects` has the other devices that the step interrupts.
    """

    action: RemedyAction
    target: str
    reason: str
    instruction: str
    command: str = ""
    affects: tuple[str, ...] = ()

    def __str__(self) -> str:
        step = f"{self.instruction} `{self.command}`" if self.command else self.instruction
        return f"{self.reason}: {step}"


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

    @property
    def log_in(self) -> str:
        """The words that precede an instruction which acts on the machine on which it is typed."""
        return self.host and f"log in to host {self.host}, and "

    @property
    def _options(self) -> list[str]:
        return [word for pair in (("--host", self.host), ("--nats", self.url)) if pair[1] for word in pair]

    def make_command(self, name: str, *arguments: object) -> str:
        """Return a `holdfast` command for this host. Without the services, that works for `reset` and `hold`."""
        options = ["--local"] if self.is_local else self._options
        return shlex.join(("holdfast", *name.split(), *options, *map(str, arguments)))

    def qualify(self, text: str) -> str:
        """Add the host to the commands in a message or a stored event, and say where to run the others. Idempotent."""
        text = _QUOTED_COMMAND.sub(lambda quoted: f"`{self._qualify_command_line(quoted[1])}`", text)
        log_in = f"log in to host {self.host}"
        if self.host and log_in not in text and _LOCAL_COMMAND.search(text):
            return f"{text} ({log_in} for this)"
        return text

    def _qualify_command_line(self, line: str) -> str:
        return _SIMPLE_COMMAND.sub(lambda command: self._qualify_command(command[0]), line)

    def _qualify_command(self, command: str) -> str:
        """Return a simple command with this host's options, if it is one of Holdfast's and names no target yet."""
        name = _REMOTE_COMMAND.match(command)
        if name is None or not self._options:
            return command
        arguments = command[name.end() :]
        own_words = takewhile(lambda word: word != "--", _SHELL_WORD.findall(arguments))  # the rest is a hold's tool
        if not _TARGET_OPTIONS.isdisjoint(own_words):
            return command
        # The options go before the arguments: if a terminal wraps a command, no first part of it acts on another host.
        return f"{name[0]} {shlex.join(self._options)}{arguments}"


# That of the session which a command has open.
current_remedy_target: Final[ContextVar[RemedyTarget]] = ContextVar("remedy_target", default=RemedyTarget())  # noqa: B039 - immutable
