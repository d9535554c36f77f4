"""`holdfast explain`: diagnose the PCIe failures in a kernel log. It does not need NATS."""

import io
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Annotated

from holdfast.services.console.offline.source import read_host_logs
from holdfast.shared.base.errors import UsageError
from holdfast.shared.diagnosis import Diagnosis, classify_line, diagnose
from holdfast.shared.diagnosis_report.html_report import render_html
from holdfast.shared.diagnosis_report.text_report import print_diagnosis
from holdfast.shared.kernel_log import LogError, read_logs
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import STDIN_PATH, open_input_file, print_json, print_line, write_output_file
from holdfast.shared.terminal.parameters import Argument, Option
from holdfast.shared.terminal.progress_bar import show_progress


def explain(
    logs: Annotated[
        list[Path] | None,
        Argument(
            help="Kernel logs: the output of dmesg or journalctl -k, also compressed or in a tar; - for stdin."
            " Without one: what is piped in, else this host's own log, of this boot and of the last one."
        ),
    ] = None,
    as_json: JsonOption = False,
    html: Annotated[Path | None, Option(help="Write it as a page for a browser, too.")] = None,
) -> None:
    """Diagnose the PCIe failures in a kernel log: which device, what went wrong, and what to do."""
    diagnoses: list[Diagnosis] = []
    try:
        for name, stream in _open_logs(logs or ([STDIN_PATH] if is_stdin_piped() else [])):
            with show_progress("reading") as on_progress:
                of_file = [diagnose(log) for log in read_logs(stream, name, classify_line, on_progress)]
            for diagnosis in of_file:
                if as_json:
                    print_json(diagnosis)
                else:
                    if diagnoses:
                        print_line()
                    print_diagnosis(diagnosis)
                diagnoses.append(diagnosis)
    except LogError as error:
        raise UsageError(str(error)) from error
    if html is not None:
        write_output_file(html, render_html(diagnoses))


def is_stdin_piped() -> bool:
    """Return whether stdin is a pipe or a file, as opposed to a terminal or the /dev/null of a cron job."""
    return not sys.stdin.isatty() and not stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)


def _open_logs(files: list[Path]) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the name and stream of each file, or of this host's own logs if `files` is empty."""
    for path in files:
        with open_input_file(path) as (name, stream):
            yield name, stream
    if not files:
        yield from ((name, io.BytesIO(content)) for name, content in read_host_logs())
