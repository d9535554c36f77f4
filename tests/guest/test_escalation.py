"""`reset --escalate` on a real kernel: every fault in every type of slot and every mode, beside a neighbour under load.

In each round, four drives fail at once, each in another way. Each mode begins at another round, so that together
they have every fault. ROUNDS=8 gives each of them every fault in every slot.
"""

import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import ResetStep
from tests.conftest import NatsServer

from .guest import EARLY_TRACING, Guest, boot_guest
from .holdfast import REPOSITORY, Holdfast, precompile, services_for_mode
from .kernels import Kernel
from .links import LinkPorts, set_parameters
from .server import writer

pytestmark = pytest.mark.timeout(1800)
DEVICES = "/sys/bus/pci/devices"
MODES = (Mode.GUARD, Mode.PROTECT, Mode.OWN, None)  # None: --local
ROUNDS, FIRST_ROUND = int(os.environ.get("ROUNDS", "1")), int(os.environ.get("FIRST_ROUND", "0"))
SETTINGS = {"HOLDFAST_READY_S": "8", "HOLDFAST_ALLOWED_S": "40", "HOLDFAST_OWNER_S": "40"}
LOCAL_SETTINGS = SETTINGS | {"PYTHONPATH": str(REPOSITORY), "HOLDFAST_LEDGER": "/run/local/ledger"}


class Slot(NamedTuple):
    name: str
    port: str
    bus: int
    has_hotplug: bool = True

    @property
    def drive(self):
        return f"0000:{self.bus:02x}:00.0"


POWERED = Slot("powered-bay", "0000:02:00.0", 3)
BAY = Slot("plain-bay", "0000:02:01.0", 4)
NEIGHBOUR = Slot("neighbour", "0000:02:02.0", 5)
IN_BAND = Slot("in-band", "0000:00:09.0", 6)
FIXED = Slot("no-hotplug", "0000:00:0a.0", 7, has_hotplug=False)
TARGETS = (POWERED, BAY, IN_BAND, FIXED)
ROOT_PORTS = ("0000:00:08.0", IN_BAND.port, FIXED.port)
IS_POWER_OFF = f"[ $((0x$(setpci -s {POWERED.port} CAP_EXP+18.w) & 0x400)) != 0 ]"
WAIT_FOR_POWER_OFF = f"until {IS_POWER_OFF}; do sleep 0.05; done"
VICTIMS = {Mode.GUARD: "coordinator", Mode.PROTECT: "fabric", Mode.OWN: "command"}  # all of them with more ROUNDS

# The mildest step that cures each fault; None if none does.
CURES = {
    "silent 1": ResetStep.BUS_RESET,
    "stuck 1": ResetStep.BUS_RESET,
    "dead driver": ResetStep.BUS_RESET,
    "removed": ResetStep.ENUMERATION,
    "silent 2": ResetStep.SLOT_POWER,
    "stuck 2": ResetStep.SLOT_POWER,
    "silent 3": None,
    "stuck 3": None,
}


def create_devices(directory: Path) -> Iterator[str]:
    yield "pcie-root-port,id=switch,addr=0x8,chassis=0,slot=1,hotplug=off"
    yield "x3130-upstream,bus=switch,id=upstream"
    for number, slot in enumerate((POWERED, BAY, NEIGHBOUR)):
        place = f"chassis={1 + number},slot={22 if slot is NEIGHBOUR else 5}"  # Linux names the bays 5 and 5-1
        yield f"xio3130-downstream,bus=upstream,id={slot.name},addr={number:#x},{place}"
    yield f"pcie-root-port,id={IN_BAND.name},addr=0x9,chassis=0,slot=2"
    yield f"pcie-root-port,id={FIXED.name},addr=0xa,chassis=0,slot=3,hotplug=off"
    for slot in (*TARGETS, NEIGHBOUR):
        with (directory / slot.name).open("wb") as file:
            file.truncate(16 << 20)
        yield f"-drive if=none,id={slot.name}-disk,format=raw,cache=unsafe,file={directory / slot.name}"
        yield f"nvme,bus={slot.name},drive={slot.name}-disk,serial={slot.name}"


class Server:
    """A guest with five drives, and Holdfast in one mode or not at all."""

    def __init__(self, guest: Guest, kernel: Kernel, directory: Path, mode: Mode | None) -> None:
        self.guest, self.mode, self.directory = guest, mode, directory
        ports = [slot.port for slot in (*TARGETS, NEIGHBOUR)]
        self.links = LinkPorts(guest, kernel, *ports, power=[POWERED.port], pins=[POWERED.port], in_band=[IN_BAND.port])
        set_parameters(guest, "link_ports", firmware_first=mode is not Mode.OWN, edr=True, native_dpc=True)
        set_parameters(guest, "nvme_core", io_timeout=4, admin_timeout=4)
        self.links.enumerate()
        for slot in (*TARGETS, NEIGHBOUR):
            guest.eventually(lambda slot=slot: self.does_io(slot), f"the drive in {slot.name}")
        self.holdfast: Holdfast | None = None

    def start_holdfast(self, nats: NatsServer) -> None:
        own = ROOT_PORTS if self.mode is Mode.OWN else ()
        self.holdfast = Holdfast(self.guest, nats, self.mode, "lab", self.directory, own, SETTINGS)
        self.holdfast.start_together(*services_for_mode(self.mode))
        self.wait_for_slots()

    def wait_for_slots(self) -> None:
        if self.mode in {Mode.PROTECT, Mode.OWN}:
            self.holdfast.wait_for_slots(*(slot.port for slot in TARGETS if slot.has_hotplug))

    def disk(self, slot: Slot) -> str:
        return self.guest.run(f"ls {DEVICES}/{slot.drive}/nvme/*/ 2> /dev/null | grep ^nvme || true")

    def does_io(self, slot: Slot) -> bool:
        """Return whether a new block can be written to the drive and read back, past the page cache."""
        disk = self.disk(slot)
        return (
            bool(disk)
            and not self.guest.start(
                f"test -b /dev/{disk} && head -c 4096 /dev/urandom > /run/block && "
                f"dd if=/run/block of=/dev/{disk} bs=4k seek=2000 oflag=direct status=none && "
                f"dd if=/dev/{disk} bs=4k skip=2000 count=1 iflag=direct status=none | cmp - /run/block"
            ).wait()[0]
        )

    def inject(self, faults: dict[Slot, str]) -> None:
        for slot, fault in faults.items():
            if fault == "removed":
                self.guest.run(f"echo 1 > {DEVICES}/{slot.drive}/remove")
            elif fault == "dead driver":  # the drive is silent until its driver has given up
                disk = self.disk(slot)
                self.links.act("silent 3", slot.port)
                self.guest.start(f"dd if=/dev/{disk} of=/dev/null bs=4k count=1 iflag=direct").wait()
                state = f"cat {DEVICES}/{slot.drive}/nvme/*/state 2> /dev/null || true"
                self.guest.eventually(lambda state=state: self.guest.run(state) in {"dead", ""}, "nvme to give up")
                self.links.act("restore", slot.port)
            else:
                self.links.act(fault, slot.port)

    def run(self, *arguments: str) -> tuple[int, str]:
        if self.holdfast is not None:
            return self.holdfast.run(*arguments, timeout_s=600)
        command = shlex.join((sys.executable, "-m", "holdfast", *arguments, "--local"))
        return self.guest.start(command, **LOCAL_SETTINGS).wait(600)

    def escalate(self, slot: Slot, *options: str) -> tuple[int, dict]:
        code, output = self.run("reset", slot.drive, "--escalate", "--yes", "--json", "--wait", "60", *options)
        documents = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        return code, documents[0] if documents else {"steps": [], "output": output}

    def escalate_all(self, slots: Collection[Slot]) -> dict[Slot, tuple[int, dict]]:
        """Escalate in a bay and at a root port at once.

        Two bays share a lock, which an emulated fabric holds for long.
        """
        # The powered bay is last: while pciehp retries its card, the cleanup of a --local command keeps the ledger.
        groups = [[slot for slot in group if slot in slots] for group in ((IN_BAND, FIXED), (BAY, POWERED))]
        with ThreadPoolExecutor(1 if self.mode is None else 2) as pool:
            done = pool.map(lambda group: [(slot, self.escalate(slot)) for slot in group], groups)
            return {slot: result for group in done for slot, result in group}

    def is_powered_off(self, slot: Slot) -> bool:
        return bool(int(self.guest.run(f"setpci -s {slot.port} CAP_EXP+18.w"), 16) & 0x400)

    def is_in_reset(self, slot: Slot) -> bool:
        return bool(int(self.guest.run(f"setpci -s {slot.port} BRIDGE_CONTROL"), 16) & 0x40)

    @contextmanager
    def neighbour_under_load(self, slot: Slot = NEIGHBOUR) -> Iterator[None]:
        guest, inode = self.guest, self.guest.inode(slot.drive)
        guest.run("rm -f /run/writing")
        process = guest.start(f"exec {sys.executable} -I -S {writer.__file__} /dev/{self.disk(slot)} /run/writing")
        guest.run("until [ -e /run/writing ]; do sleep 0.2; done")
        try:
            yield
        finally:
            guest.run(f"kill {process.pid}")
        written = json.loads(process.wait()[1])
        assert (written["writes"] > 0, written["errors"], guest.inode(slot.drive)) == (True, 0, inode)


@pytest.fixture(scope="module", params=MODES, ids=lambda mode: mode or "local")
def server(request, kernel: Kernel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    directory = tmp_path_factory.mktemp("escalation")
    precompile()
    nats = NatsServer(directory)
    with boot_guest(
        kernel,
        directory,
        tuple(create_devices(directory)),
        f"loglevel=2 {EARLY_TRACING}",
        force_native=False,
        modules=("nvmet", "nvme-loop"),
    ) as guest:
        server = Server(guest, kernel, directory, request.param)
        try:
            if request.param is not None:
                nats.start()
                server.start_holdfast(nats)
            yield server
        finally:
            (directory / "dmesg.txt").write_text(guest.dmesg())
            if server.holdfast is not None:
                for service in ("fabric", "kernel"):
                    (directory / f"{service}.log").write_text(server.holdfast.log(service))
                server.holdfast.stop()
                nats.kill()


def find_problem(server: Server, slot: Slot, fault: str, code: int, result: dict) -> str | None:
    cure, order = CURES[fault], list(ResetStep)
    ran = [ResetStep(step["step"]) for step in result["steps"] if step["result"] != "skipped"]
    if ran[:1] == [ResetStep.ENUMERATION]:  # the card was not listed, so that was only a scan
        ran = ran[1:]
        if ran and fault == "removed":
            return "it needed no reset"
    if server.is_in_reset(slot):
        return "its port is still in reset"
    if cure is None or (cure is ResetStep.SLOT_POWER and slot is not POWERED):
        expected = {ExitCode.FAILED, ExitCode.ABSENT} if slot is IN_BAND else {ExitCode.FAILED}
        return None if code in expected and result["next_action"] in {"cold_boot", "check_card"} else "it is incurable"
    if code or not server.does_io(slot):
        return "it was not cured"
    return "a stronger step ran than was needed" if any(order.index(step) > order.index(cure) for step in ran) else None


@pytest.mark.parametrize("number", range(ROUNDS))
def test_every_fault_in_every_slot(server: Server, number: int) -> None:
    names, shift = list(CURES), FIRST_ROUND + MODES.index(server.mode) + number
    faults = {slot: names[(shift + 2 * index) % len(names)] for index, slot in enumerate(TARGETS)}
    if server.mode is None:  # one command at a time can have the hardware, and each starts the services anew
        faults = dict(list(faults.items())[number % 2 :: 2])
    with server.neighbour_under_load():
        server.inject(faults)
        results = server.escalate_all(faults)
        try:
            for slot, (code, result) in results.items():
                steps = (f"{step['step']} {step['result']} {step['duration_s'] or ''}" for step in result["steps"])
                print(f"{server.mode} {slot.name}, {faults[slot]}: exit {code}; {', '.join(steps)}")  # noqa: T201
            problems = {slot: find_problem(server, slot, faults[slot], *results[slot]) for slot in faults}
            assert not any(problems.values()), [
                (slot.name, faults[slot], why, results[slot]) for slot, why in problems.items() if why
            ]
            if server.holdfast is not None:
                report = server.holdfast.run("doctor")[1]
                failures = [line for line in report.splitlines() if line.startswith("devices of")]
                dead = [slot for slot in faults if results[slot][0]]
                assert all(any(slot.port in line for line in failures) for slot in dead), report
        finally:
            # The faults end as if by themselves. A slot that hotplug has switched off then needs its power.
            failed = [slot for slot in faults if results[slot][0]]
            for slot in failed:
                server.links.act("restore", slot.port)
            repairs = list(server.escalate_all(failed).values())
    assert not any(code for code, _ in repairs), repairs
    assert all(map(server.does_io, TARGETS))
    server.wait_for_slots()
    if server.holdfast is not None:
        assert "no slot is masked without a lease" in server.holdfast.run("doctor")[1]


def test_mounted_drive_is_refused_and_a_lost_one_is_found_by_its_name(server: Server) -> None:
    guest, disk = server.guest, server.disk(BAY)
    guest.run(f"mkfs.ext4 -qF /dev/{disk} 4M && mkdir -p /run/data && mount /dev/{disk} /run/data && sync")
    server.links.act("silent 1", BAY.port)
    code, result = server.escalate(BAY)
    assert (code, result["next_action"], result["steps"]) == (ExitCode.POLICY, "stop_processes", []), result
    assert "/run/data" in result["advice"]
    code, result = server.escalate(BAY, "--override", "/run/data")
    assert (code, "mounts" in result["not_restored"][0]) == (0, True), result
    guest.run("umount -l /run/data")

    server.wait_for_slots()
    disk = server.disk(BAY)
    if server.holdfast is None:
        guest.start(
            f"{sys.executable} -m holdfast check", PYTHONPATH=str(REPOSITORY), HOLDFAST_LEDGER="/run/local/ledger"
        ).wait()
    else:
        server.run("doctor")
    server.links.act("stuck 1", BAY.port)
    guest.eventually(lambda: guest.inode(BAY.drive) is None, "the removal of the drive")
    if server.holdfast is not None:
        guest.eventually(lambda: BAY.drive not in server.run("topology")[1], "the fabric to see that")
    code, output = server.run("reset", disk, "--yes", "--wait", "60")
    assert (code, f"{BAY.drive} rebound" in output, server.does_io(BAY)) == (0, True, True), output


@pytest.mark.parametrize("server", [Mode.GUARD], indirect=True)
def test_drive_that_nvmet_exports_is_in_use(server: Server, kernel: Kernel) -> None:
    if not kernel.modules("nvme-loop"):
        pytest.skip("not applicable: this kernel has no loop transport; use GUEST_KERNEL=6.12")
    disk = server.disk(FIXED)
    server.guest.run(
        "mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config; cd /sys/kernel/config/nvmet && "
        "mkdir subsystems/s subsystems/s/namespaces/1 ports/1 && echo 1 > subsystems/s/attr_allow_any_host && "
        f"printf /dev/{disk} > subsystems/s/namespaces/1/device_path && echo 1 > subsystems/s/namespaces/1/enable && "
        "echo loop > ports/1/addr_trtype && ln -s $PWD/subsystems/s ports/1/subsystems/s && "
        "echo transport=loop,nqn=s > /dev/nvme-fabrics"
    )
    reset = "reset", FIXED.drive, "--method", "bus", "--yes"
    code, output = server.run(*reset)
    server.guest.run(
        "cd /sys/kernel/config/nvmet && rm ports/1/subsystems/s && echo 0 > subsystems/s/namespaces/1/enable"
    )
    assert (code, f"nvmet exports {disk}" in output) == (ExitCode.POLICY, True), output
    assert server.run(*reset, "--dry-run")[0] == 0


@pytest.mark.parametrize("server", [Mode.GUARD, Mode.PROTECT], indirect=True)
def test_drive_in_the_second_slot_of_a_number_is_replaced_as_printed(server: Server) -> None:
    guest = server.guest

    def switch(state: str) -> None:
        code, output = server.run("power", state, BAY.port, "--yes")
        if code:
            assert "/slots/5-1/power" in output, output
            guest.run(output.partition("as root, run: ")[2].splitlines()[0])

    server.wait_for_slots()
    with server.neighbour_under_load(POWERED):
        switch("off")
        guest.eventually(lambda: guest.inode(BAY.drive) is None, "the removal of the drive")
        guest.run(
            f"{server.links.command('pull', BAY.port)}; sleep 5; {server.links.command('swap', BAY.port)}; sleep 5"
        )
        if guest.inode(BAY.drive) is None:
            switch("on")
        guest.eventually(lambda: server.does_io(BAY), "the new drive")


def kill_local_command_while_the_power_is_off(server: Server) -> None:
    guest = server.guest
    script = (  # pciehp cycles the power of a card that fails a milder step, so those are left out
        "import runpy; from holdfast.shared.client._escalation_rules import *\n"
        "STEPS_BY_STATE[CardState.WORKING] = (ResetStep.SLOT_POWER,); runpy.run_module('holdfast', run_name='__main__')"
    )
    arguments = sys.executable, "-c", script, "reset", POWERED.drive, "--escalate", "--yes", "--local", "--wait", "60"
    command = guest.start(f"exec {shlex.join(arguments)}", **LOCAL_SETTINGS)
    assert guest.start(f"{WAIT_FOR_POWER_OFF}; kill -9 {command.pid}; sleep 1; {IS_POWER_OFF}").wait(300)[0] == 0
    guest.eventually(lambda: not (server.is_powered_off(POWERED) or server.is_in_reset(POWERED)), "the power")
    guest.eventually(lambda: server.does_io(POWERED) and POWERED.port in guest.pciehp_ports(), "the drive and pciehp")


def test_slot_is_powered_again_after_a_crash(server: Server) -> None:
    if server.holdfast is None:
        kill_local_command_while_the_power_is_off(server)
    else:
        for victim in VICTIMS.values() if ROUNDS > 1 else (VICTIMS[server.mode],):
            kill_service_while_the_power_is_off(server, victim)


def kill_service_while_the_power_is_off(server: Server, victim: str) -> None:
    holdfast, guest = server.holdfast, server.guest
    server.wait_for_slots()
    # Hotplug leaves no working card to this step, so the request is sent as an escalation would send it.
    script = (
        "import asyncio, holdfast\n"
        "from holdfast.shared.protocol.requests import Accepted, Reset, ResetStep\n"
        "async def main():\n"
        f"    async with holdfast.connect({holdfast.url!r}, host='lab') as host:\n"
        f"        request = Reset(function=holdfast.Address.parse({POWERED.drive!r}), step=ResetStep.SLOT_POWER)\n"
        "        await host.call('reset', request, Accepted, wait_s=60)\n"
        "asyncio.run(main())\n"
    )
    kill_fabric = f"kill -9 {holdfast.pid('fabric')}" if victim == "fabric" else "true"
    watcher = guest.start(f"{WAIT_FOR_POWER_OFF}; {kill_fabric}")
    subprocess.run([sys.executable, "-c", script], check=True)
    assert watcher.wait()[0] == 0
    if victim == "coordinator":
        holdfast.kill(victim)
    if victim == "fabric":
        time.sleep(2)
        assert server.is_powered_off(POWERED), "the fabric was killed too late for this test"
    if victim != "command":
        holdfast.start(victim)
    guest.eventually(lambda: not (server.is_powered_off(POWERED) or server.is_in_reset(POWERED)), "the power")
    guest.eventually(lambda: server.does_io(POWERED), "the drive")
    guest.eventually(lambda: "0 open" in holdfast.run("doctor")[1], "the end of the lease")
    assert "no slot is masked without a lease" in holdfast.run("doctor")[1]
