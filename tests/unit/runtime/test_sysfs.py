"""sysfs files of functions that come and go: a missing file is a result, and any other failure is a named error."""

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from holdfast.shared.linux import (
    HostUnreadableError,
    PciSysfs,
    SysfsError,
    link_target_name,
    list_directory,
    read_text,
    write_text,
)
from holdfast.shared.pcie import Address

LOCAL_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EACCES, errno.EPERM)
CARD = Address.parse("01:00.0")


def test_functions_are_found_by_their_name_and_drivers_by_their_link(tmp_path: Path) -> None:
    files = PciSysfs(tmp_path)
    assert files.list_functions() == ()
    files.function_directory(CARD).mkdir(parents=True)
    (files.function_directory(CARD).parent / "power").mkdir()
    assert files.list_functions() == (CARD,)
    assert files.driver_name(CARD) is None
    (files.function_directory(CARD) / "driver").symlink_to("../../../../bus/pci/drivers/nvme")
    assert files.driver_name(CARD) == "nvme"


def test_missing_file_is_no_error(tmp_path: Path) -> None:
    assert read_text(tmp_path / "reset") is None
    assert write_text(tmp_path / "reset", "1") is False
    (tmp_path / "reset").write_text("0\n")
    assert write_text(tmp_path / "reset", "1") is True
    assert read_text(tmp_path / "reset") == "1"


def test_write_error_names_the_file_and_the_reason(tmp_path: Path) -> None:
    (tmp_path / "reset").mkdir()
    with pytest.raises(SysfsError, match=r"reset: Is a directory"):
        write_text(tmp_path / "reset", "1")


@pytest.mark.parametrize("code", LOCAL_ERRNOS, ids=errno.errorcode.get)
@pytest.mark.parametrize(
    ("look", "owner", "method"),
    [(list_directory, os, "listdir"), (link_target_name, os, "readlink"), (read_text, Path, "open")],
)
def test_local_error_is_not_taken_for_a_missing_file(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    look: Callable[[Path], object],
    owner: object,
    method: str,
    code: int,
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(code, "not now")

    monkeypatch.setattr(owner, method, fail)
    with pytest.raises(HostUnreadableError, match="not now"):
        look(tmp_path)
