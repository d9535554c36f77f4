"""The second stage, and a rebind under lockdown: a card is enumerated again, and gets back the drivers that it had."""

import asyncio
import threading

import pytest

from holdfast.services.kernel import drivers
from holdfast.services.kernel.drivers import SysfsDriverBinder
from holdfast.shared.handover import execute
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import ChannelState, DriverCall, DriverResult, DriverStep, Vote

PORT, FIRST, SECOND = map(Address.parse, ("00:01.0", "01:00.0", "01:00.1"))
BAR_ADDRESS = 0x9000_0000
EXPRESS, DEVICE_CONTROL, SLOT_CAPABILITIES, SLOT_STATUS = 0x40, 0x48, 0x54, 0x5A
POWER_CONTROLLER, PRESENCE, PAYLOAD_256 = 0x2, 0x40, 0x20
NVME = DriverResult(vote=Vote.NONE, driver="nvme")


def write_config(directory, values):
    """Write config space with a PCI Express capability. `values`: 32 bits each, by offset."""
    config = bytearray(256)
    for offset, value in ({0: 0x1_8086, 4: 0x10_0000, 0x34: EXPRESS, EXPRESS: 0x2_0010} | values).items():
        config[offset : offset + 4] = value.to_bytes(4, "little")
    (directory / "config").write_bytes(config)


class SlotTree:
    """The sysfs tree of a slot without pciehp, and a kernel that acts on the writes to it."""

    def __init__(self, root):
        self.root = root
        self.files = PciSysfs(root)
        self.port = root / f"sys/devices/pci0000:00/{PORT}"
        self.card = (FIRST, SECOND)  # the functions that an enumeration finds
        self.enumerations = []  # "pciehp" or "rescan", for each one that has added functions
        self.removed = []
        (self.port / "pci_bus/0000:01").mkdir(parents=True)
        (self.port / f"{PORT}:pcie004").mkdir()
        (root / "sys/bus/pci/devices").mkdir(parents=True)
        self.files.function_directory(PORT).symlink_to(self.port)
        write_config(self.port, {SLOT_STATUS: PRESENCE})
        self.add_functions()

    def add_functions(self):
        missing = [function for function in self.card if not (self.port / str(function)).exists()]
        for function in missing:
            directory = self.port / str(function)
            directory.mkdir()
            self.files.function_directory(function).symlink_to(directory)
            write_config(directory, {0x10: BAR_ADDRESS})
            (directory / "resource").write_text(f"{BAR_ADDRESS:#x} {BAR_ADDRESS + 0xFFF:#x} 0x200\n")
            (directory / "driver_override").write_text("(null)\n")
            self.set_driver(function, "nvme")
        return bool(missing)

    def remove_function(self, function):
        """Move the directory away, so that its inode is not used again."""
        self.removed.append(function)
        (self.port / str(function)).rename(self.root / f"removed-{len(self.removed)}")
        self.files.function_directory(function).unlink()

    def set_driver(self, function, driver):
        link = self.port / f"{function}/driver"
        link.unlink(missing_ok=True)
        if driver:
            link.symlink_to(f"../../../../bus/pci/drivers/{driver}")

    def reset_card(self):
        for function in self.card:
            write_config(self.port / str(function), {})

    def set_file(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def lock_down(self):
        self.set_file("sys/kernel/security/lockdown", "none [integrity] confidentiality\n")

    def write(self, file, text):
        if file.name == "rescan" or file.parent.name == "pciehp":
            if self.add_functions():
                self.enumerations.append("rescan" if file.name == "rescan" else "pciehp")
        elif file.name == "remove":
            self.remove_function(Address.parse(file.parent.resolve().name))
        elif file.name in {"bind", "unbind"}:
            self.set_driver(Address.parse(text), file.parent.name if file.name == "bind" else None)
        else:
            file.write_text(text)
        return True

    def write_in_order(self, _slot, writes):
        for file, text in writes:
            self.write(file, text)

    def start_service(self):
        return SysfsDriverBinder(Mode.PROTECT, self.root / "run", 60.0, self.files)

    async def call(self, step, *functions, channel=ChannelState.NORMAL):
        """Make each call in a new instance of the service, which has only the records on disk."""
        calls = (DriverCall(function=function, step=step, channel=channel) for function in functions)
        return [await self.start_service().handle_call(call) for call in calls]

    async def fail_recovery(self, *functions):
        await self.call(DriverStep.UNBIND, *functions, channel=ChannelState.FROZEN)


@pytest.fixture
def tree(tmp_path, monkeypatch):
    tree = SlotTree(tmp_path)
    monkeypatch.setattr(drivers, "write_text", tree.write)
    monkeypatch.setattr(execute, "write_in_order", tree.write_in_order)
    return tree


@pytest.mark.parametrize(("capabilities", "enumeration"), [(0, "pciehp"), (POWER_CONTROLLER, "rescan")])
async def test_all_functions_of_a_card_are_enumerated_together_and_once(tree, capabilities, enumeration):
    write_config(tree.port, {SLOT_CAPABILITIES: capabilities, SLOT_STATUS: PRESENCE})
    await tree.fail_recovery(FIRST, SECOND)
    service = tree.start_service()
    calls = (DriverCall(function=function, step=DriverStep.BIND) for function in (FIRST, SECOND))
    assert await asyncio.gather(*map(service.handle_call, calls)) == [NVME, NVME]
    assert (tree.removed, tree.enumerations, service.unbound_functions) == ([SECOND, FIRST], [enumeration], ())


async def test_enumeration_on_request_rescans_and_lets_a_function_without_a_driver_keep_the_one_that_it_gets(tree):
    tree.set_driver(SECOND, None)
    await tree.fail_recovery(FIRST, SECOND)
    await tree.call(DriverStep.ENUMERATE, PORT)
    assert await tree.call(DriverStep.BIND, FIRST, SECOND) == [NVME, NVME]
    assert (tree.removed, tree.enumerations, tree.start_service().unbound_functions) == (
        [SECOND, FIRST],
        ["rescan"],
        (),
    )


async def test_nothing_is_removed_while_a_driver_of_the_card_has_not_returned(tree, monkeypatch):
    is_unbinding, may_return = threading.Event(), threading.Event()

    def hang_in_first_unbind(file, text):
        tree.write(file, text)
        if (file.name, text) == ("unbind", str(FIRST)):
            is_unbinding.set()
            may_return.wait()
        return True

    monkeypatch.setattr(drivers, "write_text", hang_in_first_unbind)
    service, unbind = tree.start_service(), {"step": DriverStep.UNBIND, "channel": ChannelState.FROZEN}
    hanging = asyncio.create_task(service.handle_call(DriverCall(function=FIRST, **unbind)))
    try:
        await asyncio.to_thread(is_unbinding.wait)
        await service.handle_call(DriverCall(function=SECOND, **unbind))
        reply = await service.handle_call(DriverCall(function=SECOND, step=DriverStep.BIND))
        assert (reply.vote, tree.removed) == (Vote.DISCONNECT, [])
    finally:
        may_return.set()
        await hanging


async def test_function_that_has_recovered_stays_while_its_sibling_is_enumerated(tree):
    await tree.fail_recovery(SECOND)
    assert await tree.call(DriverStep.BIND, SECOND) == [NVME]
    assert (tree.removed, tree.enumerations) == ([SECOND], ["rescan"])


async def test_each_function_gets_back_its_own_driver_or_none(tree):
    tree.set_driver(FIRST, "vfio-pci")
    (tree.port / f"{FIRST}/driver_override").write_text("vfio-pci\n")
    tree.set_driver(SECOND, None)
    await tree.fail_recovery(FIRST, SECOND)
    await tree.call(DriverStep.BIND, FIRST, SECOND)
    assert [tree.files.driver_name(function) for function in (FIRST, SECOND)] == ["vfio-pci", None]
    assert (tree.port / f"{FIRST}/driver_override").read_text() == "vfio-pci"
    assert tree.enumerations == ["pciehp"]


async def test_function_that_does_not_return_fails_alone(tree):
    await tree.fail_recovery(FIRST, SECOND)
    tree.card = (FIRST,)
    assert await tree.call(DriverStep.BIND, FIRST, SECOND) == [NVME, DriverResult(vote=Vote.DISCONNECT)]
    assert (tree.removed, tree.start_service().unbound_functions) == ([SECOND, FIRST], ())


@pytest.mark.parametrize(
    ("locked_down", "is_reset", "enumerations"),
    [(True, True, ["pciehp"]), (True, False, []), (False, True, ["pciehp"]), (False, False, [])],
)
async def test_rebind_enumerates_only_a_card_that_was_not_restored(tree, locked_down, is_reset, enumerations):
    if locked_down:
        tree.lock_down()
    await tree.call(DriverStep.UNBIND, FIRST, SECOND)
    if is_reset:
        tree.reset_card()
    assert await tree.call(DriverStep.BIND, FIRST, SECOND) == [NVME, NVME]
    assert (tree.enumerations, tree.start_service().unbound_functions) == (enumerations, ())


async def test_card_without_a_driver_is_configured_again_after_a_reset_and_gets_no_driver(tree):
    for function in (FIRST, SECOND):
        tree.set_driver(function, None)
    tree.reset_card()
    assert (await tree.start_service().read_device(FIRST)).is_unconfigured
    await tree.call(DriverStep.RESET_DONE, FIRST)
    assert not (await tree.start_service().read_device(FIRST)).is_unconfigured
    assert tree.files.driver_name(FIRST) is None


async def test_function_with_fixed_resources_is_not_taken_for_unconfigured(tree):
    tree.reset_card()
    (tree.port / f"{FIRST}/resource").write_text(f"{BAR_ADDRESS:#x} {BAR_ADDRESS + 0xFFF:#x} 0x230\n")
    assert not (await tree.start_service().read_device(FIRST)).is_unconfigured


async def test_card_that_cannot_get_its_payload_size_stays_and_does_not_affect_the_next_one(tree):
    tree.lock_down()
    tree.set_file("proc/cmdline", "pci=pcie_bus_perf")
    write_config(tree.port, {DEVICE_CONTROL: PAYLOAD_256, SLOT_CAPABILITIES: POWER_CONTROLLER, SLOT_STATUS: PRESENCE})
    tree.set_driver(FIRST, "vfio-pci")
    await tree.fail_recovery(FIRST)
    assert await tree.call(DriverStep.BIND, FIRST) == [DriverResult(vote=Vote.DISCONNECT)]
    assert tree.removed == []

    tree.remove_function(FIRST)
    tree.add_functions()
    assert await tree.call(DriverStep.BIND, FIRST) == [NVME]


async def test_driverless_function_of_a_held_card_does_not_affect_the_next_card(tree):
    tree.lock_down()
    tree.set_driver(SECOND, None)
    await tree.call(DriverStep.UNBIND, FIRST, SECOND)
    tree.reset_card()
    await tree.call(DriverStep.BIND, SECOND, FIRST)
    assert tree.enumerations == ["pciehp"]

    tree.remove_function(SECOND)
    tree.add_functions()
    assert await tree.call(DriverStep.BIND, SECOND) == [NVME]
