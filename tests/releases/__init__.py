"""State directories of earlier releases, captured mid-operation. `make_state` writes one for the next release."""

import json
import lzma
import tarfile
from pathlib import Path
from typing import Any, Final

PREVIOUS_COMMIT: Final = "51d733a1"  # 0.10.0, the only release whose programs must keep working
STATES: Final = {file.name.partition(".")[0]: file for file in sorted((Path(__file__).parent / "states").iterdir())}


def extract(file: Path, directory: Path) -> None:
    """Unpack one of the captures."""
    with tarfile.open(file) as archive:
        archive.extractall(directory, filter="data")


def unpack(release: str, directory: Path) -> Path:
    """Unpack a release's state into a directory, and return the path of its ledger."""
    extract(STATES[release], directory)
    return directory / "fabric.ledger"


def read_recordings(directory: str) -> dict[str, Any]:
    """Return the compressed JSON files of a directory, by release."""
    files = sorted((Path(__file__).parent / directory).iterdir())
    return {file.name.partition(".")[0]: json.loads(lzma.decompress(file.read_bytes())) for file in files}
