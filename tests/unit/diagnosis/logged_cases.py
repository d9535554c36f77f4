"""The kernel logs in `cases/` with their expected findings, and the diagnosis of a log's text."""

import io
from pathlib import Path
from typing import Final

import msgspec

from holdfast.shared.diagnosis import Diagnosis, classify_line, diagnose
from holdfast.shared.kernel_log import read_logs


class LoggedCase(msgspec.Struct, forbid_unknown_fields=True):
    """A log and its expected findings."""

    source: str
    model_label: str  # what the log shows, in a sentence
    log: str
    finds: dict[str, list[str]] = {}
    never: list[str] = []


CASES: Final = {
    f"{path.stem}.{name}": case
    for path in sorted((Path(__file__).parent / "cases").glob("*.toml"))
    for name, case in msgspec.toml.decode(path.read_bytes(), type=dict[str, LoggedCase]).items()
}


def diagnose_text(text: str) -> Diagnosis:
    (log,) = read_logs(io.BytesIO(text.encode()), "some.log", classify_line)
    return diagnose(log)
