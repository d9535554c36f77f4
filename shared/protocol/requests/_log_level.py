"""The request that every service answers: a change of its log level."""

from enum import StrEnum

import msgspec

from holdfast.shared.protocol._base import Message, Refused


class Level(StrEnum):
    """The lowest severity that is logged."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class SetLogLevel(Message, frozen=True):
    """Set the log level until the process exits or gets another such request."""

    level: Level


class LogLevel(Message, frozen=True, tag="log_level"):
    """The new and the previous log level."""

    level: Level
    previous: Level = msgspec.field(name="was")


LogLevelReply = LogLevel | Refused
