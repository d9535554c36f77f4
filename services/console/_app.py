"""The command line: `data/commands.toml` has a row for each command, which says where it is and what it does.

A command is imported when it is called, so that none waits for what another one needs.
"""

import importlib
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
import typer
from typer.core import TyperCommand, TyperGroup

from shared.version import __version__

from .terminal import (
    EXIT_CODES,
    EXIT_NOTE,
    WORDS_AFTER_DASHES,
    Credentials,
    argument_rows,
    credentials,
    option_rows,
    print_line,
    usage_pieces,
    write_examples,
    write_rows,
)

_ROWS: Final = msgspec.toml.decode((Path(__file__).parent / "data" / "commands.toml").read_bytes())
COMMANDS: Final[dict[str, tuple[str, str]]] = _ROWS["commands"]  # name: module and function, summary
GROUPS: Final[dict[str, str]] = _ROWS["groups"]
SECTIONS: Final[dict[str, list[str]]] = _ROWS["sections"]
EXAMPLES: Final[dict[str, list[str]]] = _ROWS["examples"]
_ALIASES: Final[dict[str, str]] = _ROWS["aliases"]


def examples_of(context: Any) -> list[str]:
    """Return the example lines of the context's command."""
    words = []
    while context.parent is not None:
        words.append(context.command.name)
        context = context.parent
    name = " ".join(reversed(words))
    return EXAMPLES.get(_ALIASES.get(name, name), [])


class LoadedCommand(TyperCommand):
    """An imported command, with Holdfast's help layout."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words of the usage line."""
        return usage_pieces(ctx)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, options and examples."""
        write_rows(formatter, "Arguments", argument_rows(ctx))
        write_rows(formatter, "Options", option_rows(ctx))
        write_examples(formatter, examples_of(ctx))


class DeferredCommand(TyperCommand):
    """A command that is imported when it is called. Until then it has a name and a line of help."""

    def __init__(self, name: str, place: str, about: str, *, hidden: bool = False) -> None:
        super().__init__(name, help=about, short_help=about, hidden=hidden, rich_markup_mode=None)
        self._place = place

    def make_context(self, info_name: str | None, args: list[str], parent: Any = None, **extra: Any) -> Any:
        """Import the command, and have it read its arguments."""
        module, _, function = self._place.partition(":")
        only = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
        only.command(self.name, cls=LoadedCommand)(
            getattr(importlib.import_module(f"..{module}", __package__), function)
        )
        after = len(args) - args.index("--") - 1 if "--" in args else 0  # the parser forgets where it stood
        context = typer.main.get_command(only).make_context(info_name, args, parent, **extra)
        context.meta[WORDS_AFTER_DASHES] = after
        return context


class CommandGroup(TyperGroup):
    """A command with subcommands. `help [COMMAND]` is the same as `[COMMAND] --help`."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the subcommand that `args` names."""
        if args[0] == "help" and not ctx.resilient_parsing:
            if len(args) == 1:
                typer.echo(ctx.get_help())
                ctx.exit()
            args = [*args[1:], "--help"]
        return super().resolve_command(ctx, args)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the subcommands and options."""
        rows = [(name, command.help or "") for name, command in self.commands.items() if not command.hidden]
        write_rows(formatter, "Commands", rows)
        write_rows(formatter, "Options", option_rows(ctx))


class CommandLine(CommandGroup):
    """All rows of COMMANDS."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        groups = {
            name: CommandGroup(name=name, help=about, no_args_is_help=True, rich_markup_mode=None)
            for name, about in GROUPS.items()
        }
        for name in (*COMMANDS, *_ALIASES):
            place, about = COMMANDS[_ALIASES.get(name, name)]
            first, _, second = name.partition(" ")
            if second:
                self.add_command(groups[first])
            groups.get(first, self).add_command(DeferredCommand(second or first, place, about, hidden=name in _ALIASES))

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the commands grouped by task, then options, examples and exit codes."""
        width = max(map(len, self.commands))  # aligns the summaries of all sections
        for title, names in SECTIONS.items():
            write_rows(formatter, title, [(name.ljust(width), self.commands[name].help or "") for name in names])
        write_rows(formatter, "Options", option_rows(ctx))
        write_examples(formatter, examples_of(ctx))
        write_rows(formatter, "Exit codes", [(str(code.value), meaning) for code, meaning in EXIT_CODES.items()])


app = typer.Typer(
    name="holdfast",
    cls=CommandLine,
    help="Holdfast stops PCIe hotplug from removing a device during a reset or AER/DPC recovery.",
    epilog=EXIT_NOTE,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _say_version(asked: bool) -> None:
    """Print it and end: `holdfast --version` needs no command."""
    if asked:
        print_line(f"holdfast {__version__}")
        raise typer.Exit


@app.callback()
def options(
    credential: Annotated[
        Path | None,
        typer.Option(envvar="HOLDFAST_NATS_CREDENTIAL", metavar="FILE", help="NATS user key, such as operator.nk."),
    ] = None,
    ca: Annotated[
        Path | None,
        typer.Option(envvar="HOLDFAST_NATS_CA", metavar="FILE", help="CA certificate of the NATS server (ca.pem)."),
    ] = None,
    tls: Annotated[
        Literal["auto", "on", "off"],
        typer.Option(
            envvar="HOLDFAST_TLS",
            metavar="MODE",
            case_sensitive=False,
            help="Use TLS. auto: only for a remote NATS server.",
        ),
    ] = "auto",
    version: Annotated[  # noqa: ARG001 - it has ended the command before
        bool, typer.Option("--version", is_eager=True, callback=_say_version, help="Print the version and exit.")
    ] = False,
) -> None:
    """Record the credentials for the subcommand."""
    credentials.set(Credentials(credential, ca, tls))
