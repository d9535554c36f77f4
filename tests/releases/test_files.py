"""The small stored files: those of earlier releases open whole, and those of later ones are kept."""

import json
import shutil
from pathlib import Path

import msgspec
import pytest
from structlog.testing import capture_logs

from holdfast.services.console.check import acknowledgements, lost_devices, state_files
from holdfast.services.kernel import drivers
from holdfast.services.machine.machine import make_boot_id
from holdfast.services.machine.topology.loader import load_topology
from holdfast.services.selftest.progress import ProgressFile
from holdfast.shared.base.errors import UsageError
from holdfast.shared.examples import DATA_DIRECTORY

OLD_RECORD = Path(__file__).parent / "selftest" / "e08ca924.json"
NEWER = '{"format": 2, "steps": []}'


def test_selftest_record_without_a_format_opens_whole_and_gets_one(tmp_path):
    file, record = Path(shutil.copy(OLD_RECORD, tmp_path / "selftest.json")), ProgressFile(tmp_path)
    expected = json.loads(OLD_RECORD.read_text()) | {"format": 1, "reset_methods": {}}
    assert msgspec.to_builtins(record.load()) == expected
    record.store(record.load())
    assert json.loads(file.read_text()) == expected


def test_selftest_record_of_a_later_release_is_refused_and_kept(tmp_path):
    (tmp_path / "selftest.json").write_text(NEWER)
    with pytest.raises(UsageError, match=r"selftest\.json has format 2.*install the release that wrote it"):
        ProgressFile(tmp_path).load()
    assert (tmp_path / "selftest.json").read_text() == NEWER


def test_unbound_drivers_of_a_later_release_are_reported_and_set_aside(tmp_path):
    (tmp_path / "drivers.json").write_text(NEWER)
    with capture_logs() as logs:
        assert not drivers._load_unbound_drivers(tmp_path / "drivers.json")
    assert f"back from {tmp_path}/drivers.json.v2" in logs[0]["why"]
    assert (tmp_path / "drivers.json.v2").read_text() == NEWER


@pytest.mark.parametrize(
    ("name", "load"),
    [
        ("acknowledged.json", acknowledgements._load),
        ("lost.json", lambda: state_files.load_list(*lost_devices._LOSSES_FILE, lost_devices.LostFunction)),
        ("state.json", lambda: state_files.load_list("state.json", "x", int)),
    ],
)
def test_state_of_a_later_check_is_reported_and_set_aside(name, load, tmp_path, monkeypatch, capsys):
    (tmp_path / name).write_text(NEWER)
    monkeypatch.setattr(state_files, "STATE_DIRECTORY", tmp_path)
    assert load() == ()
    assert "has format 2" in capsys.readouterr().err
    assert (tmp_path / f"{name}.v2").read_text() == NEWER


def test_the_default_machine_has_the_id_under_which_releases_store_its_devices_and_quarantines():
    assert make_boot_id(load_topology(DATA_DIRECTORY / "lab.toml")).endswith("@048b0155669b0f33")
