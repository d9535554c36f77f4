from pathlib import Path

import pytest

from holdfast.shared.handover.slot import SysfsSlot
from tests.unit.fabric.fake_hardware import ROOT
from tests.unit.fabric.linux_tree import LinuxTree, populate_slot


@pytest.fixture
def tree(tmp_path: Path) -> LinuxTree:
    """A host with one slot, which has a card but not pciehp."""
    tree = LinuxTree(tmp_path / "host")
    populate_slot(tree)
    return tree


@pytest.fixture
def slot(tree: LinuxTree) -> SysfsSlot:
    return SysfsSlot(tree.root, str(ROOT))
