"""A state directory that `up` must not open: of a later release, or one that another release is at work on."""

import fcntl
import os
import re
import zlib
from pathlib import Path

import pytest

from services.console.terminal import ExitCode
from services.fabric.ledger._entries import LEDGER_VERSION
from tests.integration.cli import Cli

from . import unpack


def stored(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def refused(directory: Path) -> str:
    """Have `up` refuse it; return what it says. Nothing may be changed."""
    before = stored(directory)
    code, _, err = await Cli().run("up", "--port", "0", "--state", str(directory))
    assert (code, "Nothing was changed" in err) == (ExitCode.USAGE, True), err
    assert stored(directory) == before
    return err


async def test_what_a_later_release_has_stored_is_left_alone(tmp_path: Path) -> None:
    ledger = unpack("340390f", tmp_path)
    first, _, rest = ledger.read_bytes().partition(b"\n")
    later = re.sub(rb'"version":\d+', b'"version":%d' % (LEDGER_VERSION + 1), first[9:], count=1)
    ledger.write_bytes(b"%08x %s\n%s" % (zlib.crc32(later), later, rest))
    assert "Start that release" in await refused(tmp_path)


@pytest.mark.parametrize(
    "locked", [".", "fabric.ledger.lock"]
)  # by `up` of this release, by a fabric of an earlier one
async def test_two_releases_do_not_open_the_same_state(tmp_path: Path, locked: str) -> None:
    """Each would have run a server of its own over the same store."""
    unpack("e834086", tmp_path)
    (tmp_path / "fabric.ledger.lock").touch()
    held = os.open(tmp_path / locked, os.O_RDONLY)
    fcntl.flock(held, fcntl.LOCK_EX)
    try:
        assert "Stop it first" in await refused(tmp_path)
    finally:
        os.close(held)
