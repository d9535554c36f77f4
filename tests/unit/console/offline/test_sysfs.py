"""Reading trees that look like /sys/bus/pci/devices, without ever writing to them."""

import os
from pathlib import Path

import pytest

from holdfast.services.console.offline.sysfs import read_sysfs_tree
from holdfast.shared.health_rules.image import DumpError
from holdfast.shared.pcie import registers as reg
from tests.unit.console.audit.audit_images import EXPRESS, PORT, audit_images, drive, port, truncate
from tests.unit.console.sysfs_tree import add_function


def test_tree_of_symlinks_is_read_and_has_no_findings(tmp_path: Path) -> None:
    root = tmp_path / "bus"
    add_function(root, port(), driver="pcieport")
    add_function(root, drive(), driver="nvme")
    dump = read_sysfs_tree(root)
    assert [image.config for image in dump.images] == [port().config, drive().config]
    assert audit_images(dump.images) == ()


def test_plain_directories_are_read_too(tmp_path: Path) -> None:
    directory = tmp_path / str(PORT)
    directory.mkdir()
    (directory / "config").write_bytes(port().config)
    (directory / "resource").write_text("0x0 0x0 0x0\n")
    (image,) = read_sysfs_tree(tmp_path).images
    assert image.config == port().config


@pytest.mark.parametrize(
    ("driver", "services", "check"),
    [
        pytest.param(None, {}, "interrupts_off_undriven", id="no driver"),
        pytest.param("pcieport", {}, "interrupts_off", id="a driver"),
        pytest.param("pcieport", {"pcie001": "pcie_pme", "pcie004": "pciehp"}, "interrupts_off", id="pciehp"),
        pytest.param("pcieport", {"pcie204": "pciehp"}, "interrupts_off", id="pciehp of a switch port"),
        pytest.param("pcieport", {"pcie001": "pcie_pme", "pcie004": None}, "interrupts_off_undriven", id="unbound"),
        pytest.param("pcieport", {"pcie001": "pcie_pme"}, "interrupts_off_undriven", id="firmware owns the slots"),
    ],
)
def test_disabled_interrupts_are_a_note_without_a_hotplug_driver(
    tmp_path: Path, driver: str | None, services: dict[str, str | None], check: str
) -> None:
    add_function(tmp_path / "bus", port({(reg.SLOT_CONTROL, EXPRESS): 0x1018}), driver=driver, services=services)
    (image,) = read_sysfs_tree(tmp_path / "bus").images
    assert [finding.check for finding in audit_images([image])] == [check]


def test_64_bytes_read_by_non_root_are_noted_as_insufficient(tmp_path: Path) -> None:
    add_function(tmp_path / "bus", truncate(port(), 64), driver="pcieport")
    (image,) = read_sysfs_tree(tmp_path / "bus").images
    (note,) = audit_images([image])
    assert "64 bytes are not enough to check slot, link, AER" in note.description


def test_unreadable_functions_are_reported_and_the_rest_is_read(tmp_path: Path) -> None:
    root = tmp_path / "bus"
    add_function(root, port(), driver="pcieport")
    (root / "0000:02:00.0").symlink_to(tmp_path / "nowhere")
    (root / "0000:03:00.0").mkdir()
    for name, content in (("0000:04:00.0", b""), ("0000:05:00.0", bytes(4097))):
        (root / name).mkdir()
        (root / name / "config").write_bytes(content)
    (root / "0000:06:00.0").mkdir()
    os.mkfifo(root / "0000:06:00.0" / "config")  # opening it would block forever
    dump = read_sysfs_tree(root)
    assert [image.address for image in dump.images] == [PORT]
    assert dump.unreadable_reasons["0000:02:00.0"] == dump.unreadable_reasons["0000:03:00.0"] == "no `config` file"
    assert dump.unreadable_reasons["0000:04:00.0"] == "`config` is empty"
    assert dump.unreadable_reasons["0000:05:00.0"] == "`config` has more than 4096 bytes"
    assert dump.unreadable_reasons["0000:06:00.0"] == "no `config` file"


def test_permission_error_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add_function(tmp_path / "bus", port())

    def deny(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("holdfast.shared.config_space.sysfs.read_raw", deny)
    with pytest.raises(DumpError, match=r"none of the 1 functions can be read.*Permission denied"):
        read_sysfs_tree(tmp_path / "bus")


def test_path_without_functions_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DumpError, match="no such directory"):
        read_sysfs_tree(tmp_path / "nowhere")
    with pytest.raises(DumpError, match="no PCI functions found; expected a directory like /sys/bus/pci/devices"):
        read_sysfs_tree(tmp_path)
    (tmp_path / "file").write_text("x")
    with pytest.raises(DumpError, match="not a directory"):
        read_sysfs_tree(tmp_path / "file")


def test_p10_nothing_is_written(tmp_path: Path) -> None:
    device_dir = add_function(tmp_path / "bus", port({(reg.SLOT_CONTROL, EXPRESS): 0}), driver="pcieport")
    (device_dir / "config").chmod(0o400)
    before = (device_dir / "config").stat().st_mtime_ns
    read_sysfs_tree(tmp_path / "bus")
    assert (device_dir / "config").stat().st_mtime_ns == before
