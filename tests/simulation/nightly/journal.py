"""The results of a campaign so far: one line of JSON for each finished run."""

import zlib
from pathlib import Path

import msgspec

from holdfast.services.laboratory.simulation.violation import Violation

_ROOT = Path(__file__).parents[3]
_SOURCES = ("services", "shared", "tests/simulation")


class Result(msgspec.Struct, frozen=True, omit_defaults=True):
    part: str
    seed: int
    violation: Violation | None = None  # the first one, which is harm if any is
    plan: str = ""  # the smallest failing plan, as `holdfast explore` reads it


def checksum_code(root=_ROOT):
    """Return a checksum of the code that decides the results. Those of other code prove nothing about this one."""
    checksum = 0
    for path in sorted(path for source in _SOURCES for path in (root / source).rglob("*")):
        if path.suffix in {".py", ".toml"}:
            checksum = zlib.crc32(path.read_bytes(), checksum)
    return f"{checksum:08x}"


class Journal:
    def __init__(self, path):
        self._path = path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self.results = {(result.part, result.seed): result for result in self._read()}

    def _read(self):
        for line in self._path.read_bytes().splitlines():
            try:
                yield msgspec.json.decode(line, type=Result)
            except msgspec.DecodeError:
                continue  # a stop has cut it off, so its seed runs again

    def append(self, result):
        self.results[result.part, result.seed] = result
        with self._path.open("ab") as file:
            file.write(b"\n" + msgspec.json.encode(result))  # the newline comes first, to end a line that was cut off
