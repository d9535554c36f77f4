"""A file that a person saves reads the same with a BOM, in UTF-16 and with Windows line ends."""

import pytest

from holdfast.services.console.commands.injection_file import read_injection_file
from holdfast.services.laboratory.scenario.loader import load_scenario
from holdfast.services.laboratory.simulation.generator.plan import decode_plan
from holdfast.services.machine.topology.loader import load_topology
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.keys import store
from holdfast.shared.runtime import new_seed
from holdfast.shared.runtime.bus._nats_security import _read_credential
from tests.docs.blocks import ROOT

SEED = f"{new_seed().decode()}\n"
READERS = {
    "topology": (load_topology, (DATA_DIRECTORY / "lab.toml").read_text()),
    "scenario": (load_scenario, (ROOT / "tests/scenarios/01-shared-interrupt-during-bus-reset.toml").read_text()),
    "injections": (read_injection_file, '# für\n[[inject]]\nwhat = "remove"\ntarget = "0000:00:01.0"\n'),
    "saved run": (
        lambda file: decode_plan(file.read_bytes()),
        (ROOT / "tests/simulation/failed/bound-again-and-not-told.json").read_text(),
    ),
    "key in a directory": (store.read_seed, SEED),
    "credential": (_read_credential, SEED),
}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("kind", READERS)
def test_file_reads_the_same_as_windows_saves_it(tmp_path, kind, encoding):
    (read, text), file = READERS[kind], tmp_path / "saved"
    file.write_text(text)
    expected = read(file)
    file.write_text(text, encoding=encoding, newline="\r\n")
    assert read(file) == expected
