# ruff: noqa: INP001 - a program, not a module
"""`python deploy/manual.py DIRECTORY`: write a manual page for each command, and shell completion scripts.

Both are generated from the command definitions, so they always match `--help`.
"""

import re
import sys
from collections.abc import Iterable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

from holdfast.services.console.app import COMMANDS, HELP_SECTIONS, app, get_examples
from holdfast.services.console.completion import build_script
from holdfast.services.console.help import EXIT_CODE_DESCRIPTIONS, EXIT_CODE_NOTE, argument_rows, option_rows

# Where each shell looks, below /usr/share.
_COMPLETION: Final = {
    "bash": "bash-completion/completions/holdfast",
    "zsh": "zsh/vendor-completions/_holdfast",
    "fish": "fish/vendor_completions.d/holdfast.fish",
}
_SECTION: Final = "1"  # commands


def render_pages(context: Any) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of a command's page, then those of the commands below it."""
    command = context.command
    name = _command_name(context)
    help_text = command.help or ""
    usage = " ".join(command.collect_usage_pieces(context))
    subcommands = {
        word: subcommand.make_context(word, [], parent=context, resilient_parsing=True)
        for word, subcommand in getattr(command, "commands", {}).items()
        if not subcommand.hidden
    }
    sections = HELP_SECTIONS if context.parent is None else {"": list(subcommands)}
    parts = (
        f'.TH "{name.upper()}" {_SECTION} "" "Holdfast {version("holdfast")}"',
        f".SH NAME\n{_escape_troff(name)} \\- {_escape_troff(_command_summary(context).removesuffix('.'))}",
        f".SH SYNOPSIS\n.B {_escape_troff(context.command_path)}\n{_escape_troff(usage)}",
        f".SH DESCRIPTION\n{_escape_troff(help_text)}",
        *([".SH COMMANDS"] if subcommands else []),
        *(
            line
            for title, words in sections.items()
            for line in _render_list(
                f".SS {title}" if title else ".PP",
                (
                    (f"{_command_name(subcommands[word])}({_SECTION})", _command_summary(subcommands[word]))
                    for word in words
                ),
            )
        ),
        *_render_list(".SH ARGUMENTS", argument_rows(context)),
        *_render_list(".SH OPTIONS", option_rows(context)),
        *_render_examples(context),
        *_render_list(
            ".SH EXIT STATUS", ((str(code.value), meaning) for code, meaning in EXIT_CODE_DESCRIPTIONS.items())
        ),
        f".PP\n{_escape_troff(EXIT_CODE_NOTE)}",
        *([] if context.parent is None else [f".SH SEE ALSO\n.BR holdfast ({_SECTION})"]),
    )
    yield name, "\n".join(parts) + "\n"
    for subcommand in subcommands.values():
        yield from render_pages(subcommand)


def _command_name(context: Any) -> str:
    name: str = context.command_path.replace(" ", "-")
    return name


def _command_summary(context: Any) -> str:
    row = COMMANDS.get(context.command_path.partition(" ")[2])
    return row[1] if row else str(context.command.help)


def _render_examples(context: Any) -> Iterator[str]:
    if lines := get_examples(context):
        yield from (".SH EXAMPLES", ".nf", *map(_escape_troff, lines), ".fi")


def _render_list(heading: str, rows: Iterable[tuple[str, str]]) -> Iterator[str]:
    entries = [f".TP\n.B {_escape_troff(name)}\n{_escape_troff(description)}" for name, description in rows]
    yield from [heading, *entries] if entries else []


def _escape_troff(text: str) -> str:
    """Escape text for troff. A paragraph that starts with a backspace keeps its line breaks, as in `--help`."""
    text = re.sub(r"\x08\n(.*?)(?=\n\n|\Z)", lambda block: block[1].replace("\n", "\n\x08\n"), text, flags=re.DOTALL)
    escaped = text.strip().replace("\\", "\\e").replace("-", "\\-")
    escaped = re.sub(r"^(?=[.'])", r"\&", escaped, flags=re.MULTILINE).replace("\b", ".br")
    return re.sub(r"\n\s*\n", "\n.PP\n", escaped)


def main(share: Path) -> None:
    """Write all files below `share`, which stands for /usr/share."""
    context = app.make_context("holdfast", [], resilient_parsing=True)
    files = {f"man/man{_SECTION}/{name}.{_SECTION}": text for name, text in render_pages(context)}
    for shell, place in _COMPLETION.items():
        files[place] = build_script(app, shell)
    for place, text in files.items():
        (share / place).parent.mkdir(parents=True, exist_ok=True)
        (share / place).write_text(text)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
