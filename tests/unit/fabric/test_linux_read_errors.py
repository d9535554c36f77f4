"""A fabric that cannot read sysfs, for example when it is out of descriptors, must not report devices as gone."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from holdfast.services.fabric.hardware.interface import ConfigSpan, ConfigWrite
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.shared.linux import _calls
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Mode, UseKind

from .fake_hardware import HOTPLUG, ROOT, UP, make_config_space
from .linux_tree import PCIEHP, LinuxTree, record_reads

LOCAL_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EACCES, errno.EPERM)
VENDOR = ConfigSpan(UP, 0, 2)


@pytest.fixture
def hardware(tree: LinuxTree, monkeypatch: pytest.MonkeyPatch) -> LinuxHardware:
    monkeypatch.setattr(_calls, "_RETRY_DELAY_S", 0)
    tree.add(ROOT, make_config_space(reg.DeviceType.ROOT_PORT, bus=(1, 1), slot=HOTPLUG).to_bytes(), driver="pcieport")
    tree.add_service(ROOT, PCIEHP)
    tree.add(UP, make_config_space(reg.DeviceType.ENDPOINT, serial=0x22).to_bytes(), above=ROOT, driver="nvme")
    return LinuxHardware(Mode.GUARD, lambda: False, tree.root)


def inject_errors(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, code: int, times: int) -> list[int]:
    """Make a function fail `times` times and then work again. Return the list that records each failure."""
    real_call, failures = getattr(owner, name), list[int]()

    def call(*arguments: Any, **kwargs: Any) -> Any:
        if len(failures) < times and not str(arguments[0]).startswith("/proc/self"):
            failures.append(code)
            raise OSError(code, os.strerror(code))
        return real_call(*arguments, **kwargs)

    monkeypatch.setattr(owner, name, call)
    return failures


@pytest.mark.parametrize("code", LOCAL_ERRORS, ids=errno.errorcode.get)
@pytest.mark.parametrize(
    ("query", "owner", "call"),
    [
        (lambda backend: backend.enumerate(), os, "listdir"),
        (lambda backend: backend.read(VENDOR), os, "open"),
        (lambda backend: backend.kernel.bound_services(ROOT), os, "listdir"),
        (lambda backend: backend.kernel.bound_services(ROOT), os, "readlink"),
        (lambda backend: backend.read_host_info(), Path, "open"),
    ],
    ids=("functions", "registers", "services", "drivers", "firmware"),
)
async def test_p9_local_errors_are_retried_and_do_not_change_the_result(
    hardware: LinuxHardware,
    monkeypatch: pytest.MonkeyPatch,
    query: Callable[[Any], Any],
    owner: Any,
    call: str,
    code: int,
) -> None:
    expected = await query(hardware)
    failed = inject_errors(monkeypatch, owner, call, code, times=3)
    assert await query(hardware) == expected
    assert len(failed) == 3


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE, errno.ENOMEM], ids=errno.errorcode.get)
async def test_write_is_retried_after_local_errors(
    hardware: LinuxHardware, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    failed = inject_errors(monkeypatch, os, "open", code, times=3)
    await hardware.write(ConfigWrite(UP, reg.COMMAND.offset, b"\x06\x05"))
    assert (await hardware.read(ConfigSpan(UP, reg.COMMAND.offset, 2)), len(failed)) == ((b"\x06\x05",), 3)


async def test_failed_use_check_counts_as_a_use(hardware: LinuxHardware, monkeypatch: pytest.MonkeyPatch) -> None:
    inject_errors(monkeypatch, os, "listdir", errno.EACCES, times=2)  # once for the device nodes, once for the rest
    (use,) = await hardware.kernel.find_device_uses((UP,))
    assert (use.function, use.kind) == (UP, UseKind.EXCLUSIVELY_CLAIMED)
    assert "cannot determine" in use.detail


@pytest.mark.parametrize(("width", "reads"), [(8, 2), (4, 9)], ids=["hung", "virtual function"])
async def test_a_silent_function_is_not_read_further(tree, hardware, monkeypatch, width, reads) -> None:
    tree.set_register(UP, 0, (1 << 8 * width) - 1, width)
    made = record_reads(monkeypatch)
    await hardware.read(ConfigSpan(UP, 0, 2), *(ConfigSpan(UP, bar.offset, 4) for bar in reg.BAR))
    assert sum(function == str(UP) for function, _, _ in made) == reads
