"""A host with cards that can be rebooted, for the tests of the card list."""

import shutil

from tests.unit.console.check.check_runner import BOOT, check

OK, WARNING, CRITICAL, UNKNOWN = range(4)
GPU, DRIVE, SOUND = (0x10DE, 0x2330, 0x030200), (0x144D, 0xA80A, 0x010802), (0x1102, 0x0012, 0x040300)
FIRST, SECOND = "0000:17:00.0", "0000:2a:00.0"
FALLEN = "[  500.000000] NVRM: Xid (PCI:0000:2a:00): 79, pid=0, GPU has fallen off the bus.\n"
FAILED_PROBE = f"[    9.000000] nvidia: probe of {SECOND} failed with error -1\n"


class Server:
    """A host whose sysfs has the kernel's hierarchy. A card's place is the device number of its bridge."""

    def __init__(self, root):
        self.root, self.list, self.boots = root, root / "cards.json", 0
        (root / "sys/class/dmi/id").mkdir(parents=True)
        self.set_machine("one")

    def set_machine(self, uuid):
        (self.root / "sys/class/dmi/id/product_uuid").write_text(uuid)

    def boot(self, *cards, uptime_s=900, log=""):
        self.boots += 1
        (self.root / "boot_id").write_text(f"boot-{self.boots}\n")
        (self.root / "uptime").write_text(f"{uptime_s} 0\n")
        self.log(log)
        shutil.rmtree(self.root / "tree", ignore_errors=True)
        for link in (self.root / "bus").iterdir():
            if not link.exists():
                link.unlink()
        for card in cards:
            self.add(*card)

    def log(self, lines):
        (self.root / "dmesg.txt").write_text(BOOT + lines)

    def add(self, address, place, model=GPU, driver="some"):
        bridge = f"{address.partition(':')[0]}:00:{place:02x}.0"
        bus = int(address.split(":")[1], 16)
        self._add_function(self.root / "tree" / bridge, (0x8086, 0x347A, 0x060400), "pcieport", bytes((0, bus, bus)))
        self._add_function(self.root / "tree" / bridge / address, model, driver)

    def _add_function(self, directory, model, driver, buses=b""):
        if directory.exists():
            return
        directory.mkdir(parents=True)
        vendor, device, class_code = model
        config = bytearray(256)
        config[:6] = vendor.to_bytes(2, "little") + device.to_bytes(2, "little") + b"\x06\x01"
        config[9:12], config[14], config[24 : 24 + len(buses)] = class_code.to_bytes(3, "little"), bool(buses), buses
        (directory / "config").write_bytes(config)
        for name, value in zip(("vendor", "device", "class"), model, strict=True):
            (directory / name).write_text(f"{value:#06x}\n")
        if driver:
            (directory / "driver").symlink_to(f"../drivers/{driver}")
        (self.root / "bus" / directory.name).symlink_to(directory)

    def directory(self, address):
        return (self.root / "bus" / address).resolve()

    def remove(self, address):
        shutil.rmtree(self.directory(address))
        (self.root / "bus" / address).unlink()

    def set_controller(self, address, state):
        (self.directory(address) / "nvme/nvme3").mkdir(parents=True, exist_ok=True)
        (self.directory(address) / "nvme/nvme3/state").write_text(f"{state}\n")


def status():
    return check("--for", "nagios")[0]


def lose_second_gpu(server):
    server.log(FALLEN)
    server.remove(SECOND)
    assert status() == CRITICAL
