"""A card returns from a hold with another layout. The test exchanges QEMU's shared-memory card, as an image would."""

import contextlib
import sys
from itertools import count

import pytest

from holdfast.shared.protocol.fabric import Mode

from .holdfast import REPOSITORY, precompile
from .slots import CARD_1, SLOT_1

pytestmark = pytest.mark.timeout(900)
MODE = Mode.PROTECT
DEVICES = (
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1,pref64-reserve=256M",
    "-object memory-backend-ram,id=first,size=1M",
    "ivshmem-plain,bus=slot1,id=first-card,memdev=first",
)
TOOL = "touch /run/started; until rm /run/go 2>/dev/null; do sleep 0.2; done; rm /run/started"
READ_END = (
    "import mmap, sys; file = open(sys.argv[1], 'r+b'); view = mmap.mmap(file.fileno(), 0); print(view[-8:].decode())"
)
NAMES = (f"image{number:03}" for number in count())


@pytest.fixture(scope="module", params=["local", "protect"])
def hold(request, guest):
    """A context manager for the manual's FPGA recipe. It yields a list that receives the exit code and the output."""
    precompile()
    services = request.getfixturevalue("holdfast") if request.param == "protect" else None

    @contextlib.contextmanager
    def run():
        result, target = [], "--local"
        if services:
            services.wait_for_slots(SLOT_1)
            target = f"--nats {services.url.replace('127.0.0.1', '10.0.2.2')} --host {services.host} --wait 60"
        command = f"exec {sys.executable} -m holdfast.services.console hold {target} {CARD_1} --drivers unbind"
        client = guest.start(f'{command} -- sh -c "$T"', T=TOOL, PYTHONPATH=str(REPOSITORY), HOLDFAST_TLS="off")
        started = guest.start(f"until [ -e /run/started ]; do kill -0 {client.pid} || exit; sleep 0.5; done")
        assert started.wait(300)[0] == 0, client.wait()
        yield result
        guest.run("touch /run/go")
        result += client.wait(300)
        print(result[1])  # noqa: T201

    return run


def load_image(guest, directory, sizes_mib):
    """Exchange the card, and return the bytes at the end of each function's memory."""
    names = [next(NAMES) for _ in sizes_mib]
    guest.pull(SLOT_1)
    for number, name in reversed([*enumerate(names)]):
        with (directory / name).open("wb") as file:
            file.seek((sizes_mib[number] << 20) - len(name))
            file.write(name.encode())
        guest.add_memory(name, directory / name)
        guest.plug(SLOT_1, "ivshmem-plain", memdev=name, addr=f"0.{number}", multifunction=len(names) > 1)
    guest.run(f"setpci -s {SLOT_1} CAP_EXP+1a.w=1")  # QEMU has pressed the attention button
    return names


def read_functions(guest):
    files = f'echo 1 > $d/enable; {sys.executable} -IS -c "$READ" $d/resource2'
    return guest.run(f"for d in /sys/bus/pci/devices/0000:01:*; do {files}; done", READ=READ_END).split()


def test_the_kernel_maps_each_new_image(guest, hold, tmp_path):
    images = (
        ((64,), 0, "BAR 2 from 1 MiB to 64 MiB"),
        ((2,), 0, "BAR 2 from 64 MiB to 2 MiB"),
        ((2, 1), 0, "01:00.1: the function is new"),
        ((2, 1, 4), 0, "01:00.2: the function is new"),
        ((1 << 17,), 7, "no address space for BAR 2 (128 GiB)"),
        ((1,), 0, "layout has changed"),
    )
    for sizes_mib, code, words in images:
        with hold() as result:
            names = load_image(guest, tmp_path, sizes_mib)
        assert (result[0], words in result[1]) == (code, True), result[1]
        assert f"{CARD_1} {'failed' if code else 'rebound'}" in result[1]
        assert code or read_functions(guest) == names
    device = guest.inode(CARD_1)
    with hold() as result:
        names = load_image(guest, tmp_path, (1,))
    assert (result[0], "has changed" in result[1], guest.inode(CARD_1), read_functions(guest)) == (
        0,
        False,
        device,
        names,
    )
