"""A generated sysfs whose config files lead to the simulator, past its monitor of hardware rules.

The readers run unchanged. Only `os.pread` and the clock are replaced, so time passes only while they read or sleep.
"""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

from holdfast.services.machine.machine import Machine
from holdfast.services.machine.monitor.monitor import Accessor
from holdfast.shared.config_space import sysfs
from holdfast.shared.config_space.guard import ConfigGuard
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg

_READ_S = 0.00002


class MonitoredSysfs:
    """`small`: the functions whose file has 256 bytes. `suspended`: the bridges that sleep, with all below them."""

    def __init__(self, root, topology, loop, monkeypatch, *, small=(), suspended=()):
        async def power_on():
            return Machine(topology)

        self._loop = loop
        self.machine = loop.run_until_complete(power_on())
        self.sleep(10)
        self.devices = root / "sys/bus/pci/devices"
        self.devices.mkdir(parents=True)
        self.functions = [self.machine.board.find_function(item) for item in self.machine.enumerate_addresses()]
        self.asleep = {
            function.address
            for function in self.functions
            if any(above.address in suspended for above in function.path_to_root())
        }
        self.woken = set()
        self._accessor = Accessor("the reader")
        for function in self.functions:
            self._add(root, function, reg.EXTENDED_START if function.address in small else reg.CONFIG_SPACE_SIZE)
        monkeypatch.setattr(sysfs, "os", SimpleNamespace(**vars(os) | {"pread": self._pread}))
        monkeypatch.setattr(sysfs, "time", SimpleNamespace(monotonic=loop.time, sleep=self.sleep))
        monkeypatch.setattr(sysfs, "_guard", ConfigGuard(loop.time))

    def directory(self, function):
        return self.devices / str(function.address)

    def sleep(self, seconds):
        self._loop.run_until_complete(asyncio.sleep(seconds))

    def _add(self, root, function, size):
        path = reversed([str(above.address) for above in function.path_to_root()])
        directory = root.joinpath("sys/devices/pci0000:00", *path)
        (directory / "power").mkdir(parents=True)
        with (directory / "config").open("wb") as config:
            config.truncate(size)  # like a file in sysfs, it has no blocks
        is_asleep = function.address in self.asleep
        files = {
            "vendor": f"{function.get_register(reg.VENDOR_ID):#06x}",
            "device": f"{function.get_register(reg.DEVICE_ID):#06x}",
            "class": f"{function.get_register(reg.REVISION_AND_CLASS) >> 8:#08x}",
            "power/runtime_status": "suspended" if is_asleep else "active",
            "power_state": "D3cold" if is_asleep else "D0",
        }
        for name, text in files.items():
            (directory / name).write_text(f"{text}\n")
        if function.spec.is_bridge:
            (directory / "pci_bus").mkdir()
        self.directory(function).symlink_to(os.path.relpath(directory, self.devices))

    def _pread(self, descriptor, length, offset):
        file = Path(f"/proc/self/fd/{descriptor}").readlink()
        if file.name != "config":
            return os.pread(descriptor, length, offset)
        address = Address.parse(file.parent.name)
        length = min(length, os.fstat(descriptor).st_size - offset)
        if length <= 0:
            return b""
        self.woken |= self.asleep & {address}
        self.machine.monitor.check_reads(self._accessor, [(address, offset, length)])
        data = self.machine.read(address, offset, length)
        self._loop.now += _READ_S
        return data
