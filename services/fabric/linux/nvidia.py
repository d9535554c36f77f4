"""Read what NVIDIA's drivers publish in /proc instead of sysfs. Such a read blocks for as long as the driver hangs."""

import contextlib
import re
from collections.abc import Collection, Iterator
from functools import partial
from typing import Final

from holdfast.shared.linux import (
    BlockingCallRunner,
    CallTimeoutError,
    HostUnreadableError,
    PciSysfs,
    list_directory,
    parse_address_or_none,
    read_text,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import UseKind
from holdfast.shared.runtime import timeouts

from .device_nodes import DeviceNode
from .uses import DeviceInUse

_GPUS_DIR: Final = "proc/driver/nvidia/gpus"
_UUID_REGEX: Final = re.compile(r"^GPU UUID:\s*(GPU-[0-9a-f-]+)$", re.MULTILINE)
_MINOR_REGEX: Final = re.compile(r"^Device Minor:\s*(\d+)$", re.MULTILINE)
_MAJOR: Final = 195  # Documentation/admin-guide/devices.txt
_SWITCH_DRIVER: Final = "nvidia-nvswitch"
_MAX_SWITCHES: Final = 64
_FIRST_WITH_DRM_REMOVAL: Final = 580
_NODE_TIMEOUT_S: Final = 10.0  # the driver's lock is also held while another GPU starts


class NvidiaReader:
    """Reads with a timeout, so that a hung driver ties up a fixed number of threads."""

    def __init__(self, files: PciSysfs) -> None:
        self._files = files
        self._calls = BlockingCallRunner()
        self._uuids: dict[str, tuple[Address, ...]] = {}

    async def read_uuids(self) -> dict[str, tuple[Address, ...]]:
        """Return the function of each GPU UUID; the last result while the driver does not respond."""
        with contextlib.suppress(CallTimeoutError):
            self._uuids = await self._calls.run("uuids", self._read_uuids, timeout_s=timeouts.HARDWARE_TIMEOUT_S)
        return self._uuids

    def _read_uuids(self) -> dict[str, tuple[Address, ...]]:
        functions = filter(None, map(parse_address_or_none, list_directory(self._files.root / _GPUS_DIR)))
        return {uuid[1]: (item,) for item in functions if (uuid := _UUID_REGEX.search(self._read_information(item)))}

    def _read_information(self, function: Address) -> str:
        return read_text(self._files.root / _GPUS_DIR / str(function) / "information") or ""

    async def read_nodes(self, functions: Collection[Address]) -> list[DeviceNode]:
        """Return the device nodes of these GPUs and NVSwitches. Raises HostUnreadableError."""
        # Nothing shows which number a switch has. Fabric Manager opens them all.
        switches = frozenset(item for item in functions if self._files.driver_name(item) == _SWITCH_DRIVER)
        nodes = [DeviceNode(f"{_SWITCH_DRIVER}{number}", "", switches) for number in range(_MAX_SWITCHES) if switches]
        gpus = list_directory(self._files.root / _GPUS_DIR)
        for function in (item for item in functions if str(item) in gpus):
            try:
                text = await self._calls.run(
                    function, partial(self._read_information, function), timeout_s=_NODE_TIMEOUT_S
                )
            except CallTimeoutError as error:
                raise HostUnreadableError("the driver nvidia does not respond") from error
            if minor := _MINOR_REGEX.search(text):
                nodes.append(DeviceNode(f"nvidia{minor[1]}", f"c{_MAJOR}:{minor[1]}", frozenset({function})))
        return nodes

    def find_kernel_uses(self, functions: Collection[Address]) -> Iterator[DeviceInUse]:
        """Yield the GPUs that nvidia-drm keeps open, which blocks their unbind. Raises HostUnreadableError."""
        modules = self._files.root / "sys/module"
        if read_text(modules / "nvidia_drm/parameters/modeset") != "Y":
            return
        release = (read_text(modules / "nvidia/version") or "").partition(".")[0]
        gpus = frozenset(item for item in functions if self._files.driver_name(item) == "nvidia")
        if gpus and not (release.isdecimal() and int(release) >= _FIRST_WITH_DRM_REMOVAL):
            detail = "nvidia-drm has it open (modeset=1), so an unbind would hang"
            yield DeviceInUse(UseKind.EXCLUSIVELY_CLAIMED, "nvidia_drm", gpus, detail, ("rmmod", "nvidia_drm"))
