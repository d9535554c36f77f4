"""Every reader of a real host goes through `config_space.sysfs`."""

import ast
import re
from pathlib import Path

import pytest

from holdfast.services.console.offline.sysfs import read_function, read_sysfs_tree
from holdfast.services.fabric.linux.config_space import read_config
from holdfast.shared.handover.slot import SysfsFunction, SysfsSlot
from holdfast.shared.health import Health
from holdfast.shared.health_rules.dump import observe_dump
from holdfast.shared.health_rules.evaluate import evaluate
from holdfast.shared.linux import read_device_facts
from tests.unit.fabric.fake_hardware import ROOT, UP
from tests.unit.fabric.linux_tree import LinuxTree, populate_slot, record_reads

REPOSITORY = Path(__file__).parents[3]
_CONFIG_FILE = re.compile(r"^config$|/config\b(?![-._])")
# The modules that may name the file besides the reader. Each passes the path to the reader, or puts it into a message.
_MAY_NAME_THE_FILE = {
    "services/console/offline/sysfs.py",
    "services/fabric/linux/config_space.py",
    "services/fabric/linux/linux_hardware.py",
    "services/fabric/linux/native_control.py",
    "services/fabric/linux/sysfs_changes.py",  # for its child, which repeats the reader's last read of the Vendor ID
    "services/selftest/linux.py",
    "services/selftest/progress.py",
    "shared/linux/_device_facts.py",
}
# In these, the word means something else.
_OTHER_MEANINGS = {
    "services/console/offline/topology_export.py",  # a key of a topology file
    "services/fabric/linux/access_pool.py",  # the name of its threads
    "services/fabric/linux/protect/support.py",  # the kernel's build configuration
    "services/console/commands/hub/server.py",  # of a stream
    "services/fabric/linux/use_readers.py",  # configfs
    "services/machine/topology/specs.py",  # a key of a topology file
}
_OPENING_CALLS = {"open", "fdopen", "read_bytes", "write_bytes", "pread", "pwrite", "copy", "copyfile", "FileIO"}


def _names_the_file(tree):
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    strings = (node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and node not in docstrings)
    return any(isinstance(text, str) and _CONFIG_FILE.search(text) for text in strings)


def _list_functions_that_open_files(tree):
    return {
        function.name
        for function in ast.walk(tree)
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for call in ast.walk(function)
        if isinstance(call, ast.Call) and getattr(call.func, "attr", getattr(call.func, "id", "")) in _OPENING_CALLS
    }


def test_only_the_reader_opens_a_config_file():
    files = [file for package in ("services", "shared") for file in (REPOSITORY / package).rglob("*.py")]
    sources = {str(file.relative_to(REPOSITORY)): file.read_text() for file in files}
    trees = {name: ast.parse(source) for name, source in sources.items() if re.search(r'["/]config\b', source)}
    naming = {name for name, tree in trees.items() if _names_the_file(tree)}
    assert naming == {"shared/config_space/sysfs.py", *_MAY_NAME_THE_FILE, *_OTHER_MEANINGS}
    opening = set().union(*(_list_functions_that_open_files(trees[name]) for name in _MAY_NAME_THE_FILE))
    assert opening == {"_map_msix_table", "lock"}, "these open a BAR and a lock file"


@pytest.fixture
def tree(tmp_path):
    tree = LinuxTree(tmp_path)
    populate_slot(tree)
    return tree


@pytest.mark.parametrize(
    "read",
    [
        lambda tree: read_config(tree.directory(UP) / "config", 0, 4096),
        lambda tree: read_function(tree.directory(UP)),
        lambda tree: read_device_facts(tree.directory(UP)),
        lambda tree: SysfsFunction(tree.directory(UP)).express,
        lambda tree: SysfsSlot(tree.root, str(ROOT)).wait_for_resets(),
    ],
    ids=["fabric", "check", "health", "watchdog", "unbind"],
)
def test_a_card_that_is_not_ready_is_asked_only_for_its_vendor_id(tree, monkeypatch, read):
    tree.set_register(UP, 0, 0xFFFF_0001, 4)
    reads = record_reads(monkeypatch)
    read(tree)
    assert {(offset, length) for function, offset, length in reads if function == str(UP)} == {(0, 4)}


def list_findings(tree, **options):
    dump = read_sysfs_tree(tree.root / "sys/bus/pci/devices", low_impact=True, **options)
    return [item for item in evaluate(observe_dump(dump)).findings if item.function == str(UP)]


def test_check_says_that_it_has_not_read_a_card_that_is_not_ready(tree):
    tree.set_register(UP, 0, 0xFFFF_0001, 4)
    (finding,) = list_findings(tree)
    assert (finding.health, finding.description.partition(":")[0]) == (Health.FAILED, "not read")


def test_check_leaves_a_leased_card_to_the_owner_of_the_lease(tree, monkeypatch):
    reads = record_reads(monkeypatch)
    (finding,) = list_findings(tree, leased=[ROOT])
    assert (finding.health, finding.description.partition(":")[0]) == (Health.UNKNOWN, "not read")
    assert {function for function, _, _ in reads} == {str(ROOT)}
