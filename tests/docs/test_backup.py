"""The manual's commands keep a good backup if the next one fails, and refuse a bad one before they change anything.

Stand-ins record the calls of `systemctl` and Compose. tests/deploy and tests/guest run the commands with the real ones.
"""

import random
import re
import subprocess

import pytest

from tests.docs.blocks import TASK_PAGES, commands_that_need

pytestmark = pytest.mark.system
STREAM = "var/lib/private/holdfast-nats/jetstream/SERVICES/streams/PCIE_FACTS"
FILES = {
    "a host": ("etc/holdfast/holdfast.conf", "etc/holdfast/keys/operator.nk", f"{STREAM}/1.blk"),
    "a hub": ("etc/holdfast/hub/hub.json", "etc/holdfast/hub/ca-key.pem"),
    "a Compose stack": ("keys/operator.nk",),
}
STAND_INS = """
systemctl() { touch stopped; }
docker-compose() { [ $1 = exec ] || touch stopped; [ $1 != run ] || cat > /dev/null; }
"""


def follow(folder, subject, action):
    script = "\n".join(command.line for command in commands_that_need(f"{subject} to {action}", *TASK_PAGES))
    script = re.sub(r"(?<=[ =])/(?=etc|root|var)", f"{folder}/", script).replace("~", f"{folder}/root")
    return subprocess.run(["bash", "-c", STAND_INS + script], cwd=folder, capture_output=True, check=False).returncode


def write_files(folder, subject, seed):
    for name in FILES[subject]:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(random.Random(f"{seed}{name}").randbytes(30_000))  # noqa: S311


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.parent.name != "root"}


@pytest.fixture(params=FILES)
def subject(request):
    return request.param


@pytest.fixture
def archive(tmp_path, subject):
    (tmp_path / "root").mkdir()
    write_files(tmp_path, subject, "saved")
    assert follow(tmp_path, subject, "back up") == 0
    (archive,) = (tmp_path / "root").iterdir()
    return archive


def test_a_backup_is_private_and_restores_every_file(tmp_path, subject, archive):
    saved = read_files(tmp_path)
    write_files(tmp_path, subject, "later")

    assert archive.stat().st_mode & 0o077 == 0
    assert follow(tmp_path, subject, "restore") == 0
    assert read_files(tmp_path) == saved | {tmp_path / "stopped": b""}


def test_a_damaged_or_partial_backup_changes_nothing(tmp_path, subject, archive):
    whole = archive.read_bytes()
    write_files(tmp_path, subject, "later")
    before = read_files(tmp_path)
    positions = (*range(100, len(whole), len(whole) // 5), len(whole) - 5)
    flipped = (whole[:at] + bytes([whole[at] ^ 0xFF]) + whole[at + 1 :] for at in positions)
    one_file = subprocess.check_output(["tar", "-cz", "-C", tmp_path, FILES[subject][0]])

    for content in (b"", one_file, *(whole[:at] for at in positions), *flipped):
        archive.write_bytes(content)
        assert follow(tmp_path, subject, "restore") != 0
        assert read_files(tmp_path) == before


def test_a_backup_that_fails_keeps_the_previous_one(tmp_path, subject, archive):
    whole = archive.read_bytes()
    (tmp_path / FILES[subject][0].partition("/")[0]).rename(tmp_path / "gone")

    assert follow(tmp_path, subject, "back up") != 0
    assert archive.read_bytes() == whole
