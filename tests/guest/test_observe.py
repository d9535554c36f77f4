"""Mode observe: the kernel does everything, and Holdfast reports the same events as the kernel's log."""

import shutil
from typing import Any, Final

import pytest

from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Inject, Injection

from .guest import Guest, config_diff
from .holdfast import Holdfast
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.OBSERVE
RECEIVER_ERROR: Final = 0x1
MALFORMED_TLP: Final = 0x40000


def wait_for_history(guest: Guest, holdfast: Holdfast, last: EventType, port: str) -> list[dict[str, Any]]:
    """Return the events of a port and its card, once they include the type `last`."""

    def poll() -> list[dict[str, Any]] | None:
        events = holdfast.run_json("history", port)
        return events if any(event["what"] == last for event in events) else None

    return guest.eventually(poll, f"{last} of {port}")


def event_types(events: list[dict[str, Any]]) -> list[str]:
    return [event["what"] for event in events]


def test_audit_and_doctor_pass_on_a_healthy_host(holdfast: Holdfast) -> None:
    code, output = holdfast.run("audit")
    assert code == 0, output
    code, output = holdfast.run("doctor")
    assert code == 0, output
    assert "mode observe" in output


async def test_exported_topology_has_the_same_registers_in_the_simulator(guest: Guest, holdfast: Holdfast) -> None:
    code, toml = holdfast.run("topology", "--toml")
    assert code == 0, toml
    machine = Machine(parse_topology(toml))

    different = {
        function: config_diff(config, machine.read(Address.parse(function), 0, len(config)))
        for function in guest.functions()
        if (config := guest.config(function))
    }
    assert {function: diff for function, diff in different.items() if diff} == {}

    interrupts: list[Address] = []
    machine.add_interrupt_listener(lambda port, _vector: interrupts.append(port))
    machine.inject(Inject(what=Injection.BUTTON, target=Address.parse(SLOT_1)))
    assert interrupts == [Address.parse(SLOT_1)]


def test_p10_hotplug_events_name_the_kernel_as_holder(guest: Guest, holdfast: Holdfast) -> None:
    guest.plug(SLOT_2)
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the new card's driver")
    guest.press_button(SLOT_2)
    events = wait_for_history(guest, holdfast, EventType.DEVICE_REMOVED, SLOT_2)

    holders = {event["data"]["holder"] for event in events if event["what"] == EventType.LEASE_OPENED}
    (added,) = (event for event in events if event["what"] == EventType.DEVICE_ADDED)
    assert holders == {"kernel"}
    assert added["data"]["driver"] == "e1000e"
    assert EventType.SLOT_BUTTON in event_types(events)


def test_p10_errors_and_kernel_recoveries_are_reported(guest: Guest, holdfast: Holdfast) -> None:
    guest.inject_error(CARD_1, correctable=RECEIVER_ERROR)
    guest.eventually(lambda: "RxErr" in guest.dmesg(), "the correctable error in the log")
    guest.inject_error(CARD_1, uncorrectable=MALFORMED_TLP)
    events = wait_for_history(guest, holdfast, EventType.RECOVERY_CLOSED, SLOT_1)

    # The kernel does not read the details of a fatal error, because it does not trust the link.
    errors = {event["what"]: event["data"].get("names") for event in events if event["what"].startswith("error.")}
    assert errors == {EventType.ERROR_CORRECTABLE: ["RxErr"], EventType.ERROR_FATAL: None}
    (opened,) = (event for event in events if event["what"] == EventType.LEASE_OPENED)
    assert (opened["data"]["holder"], opened["data"]["rank"], opened["cause"]) == ("kernel", "recovery", "aer_fatal")
    succeeded = "device recovery successful" in guest.dmesg()
    (closed,) = (event for event in events if event["what"] == EventType.RECOVERY_CLOSED)
    assert closed["data"]["verdicts"] == {CARD_1: "kept" if succeeded else "failed"}


@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is missing")
def test_no_file_of_the_kernel_is_opened_for_writing(guest: Guest, holdfast: Holdfast) -> None:
    pids = guest.run("cat /run/fabric.pid /run/kernel.pid").split()
    trace = guest.start(
        f"strace -f -e trace=open,openat,openat2 -o /run/opened {' '.join(f'-p {pid}' for pid in pids)}"
    )
    guest.eventually(lambda: "strace" in guest.run("ps -e"), "the trace")
    guest.plug(SLOT_2)
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the new card's driver")
    assert holdfast.run("audit")[0] == 0
    guest.eject(SLOT_2)
    guest.run("pkill -INT strace")
    trace.wait()

    opened = guest.run("grep /sys/ /run/opened").splitlines()
    assert any("/config" in line for line in opened)
    assert [line for line in opened if "O_WRONLY" in line or "O_RDWR" in line] == []


def test_nothing_is_held_or_reset(guest: Guest, holdfast: Holdfast) -> None:
    before = guest.config(SLOT_1)
    code, output = holdfast.run("reset", CARD_1, "--yes")
    assert code != 0
    assert "observe" in output
    assert guest.config(SLOT_1) == before
