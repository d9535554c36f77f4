"""Ordinary removals and insertions of cards, in which Holdfast has nothing to prevent."""

import sys
from functools import partial
from typing import Final

import pytest

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode

from .guest import Guest, Process
from .holdfast import Holdfast
from .vfio_holder import start_vfio_holder

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]
MODE: Final = Mode.GUARD
ROUNDS: Final = 25
CARD_BY_PORT: Final = {f"0000:00:{number + 7:02x}.0": f"0000:{number:02x}:00.0" for number in range(1, 5)}
PARAMETERS: Final = "intel_iommu=on iommu=pt"
DEVICES: Final = (
    "intel-iommu",
    *(f"pcie-root-port,id=slot{number},addr={number + 7:#x},chassis={number},slot={number}" for number in range(1, 5)),
)
_WRITES: Final = "/sys/kernel/tracing/instances/writes"  # Holdfast runs `dd` for each driver unbind


def test_no_ordinary_removal_is_mistaken_for_a_hang(guest: Guest, holdfast: Holdfast) -> None:
    exec_event = f"{_WRITES}/events/sched/sched_process_exec"
    guest.run(f"mkdir {_WRITES}; echo 'filename ~ \"*/dd\"' > {exec_event}/filter; echo 1 > {exec_event}/enable")
    for number in range(ROUNDS):
        for port in CARD_BY_PORT:
            guest.plug(port)
        for card in CARD_BY_PORT.values():
            guest.eventually(partial(guest.driver, card), "the card's driver")
        # One card has its own driver. The others are open in processes that exit before the button press, right after
        # it, and on request.
        order = [*CARD_BY_PORT.items()]
        rotated = order[number % 4 :] + order[: number % 4]
        programs: list[Process] = [start_vfio_holder(guest, card, polite=True) for _, card in rotated[1:]]
        guest.run(f"kill {programs[0].pid}")
        for port in CARD_BY_PORT:
            guest.press_button(port)
        guest.run(f"kill {programs[1].pid}")
        for port in CARD_BY_PORT:
            guest.eventually(lambda port=port: not guest.cards_in(port), f"{port} is switched off")  # type: ignore[misc]

    unbinds = guest.run(f"grep -c filename= {_WRITES}/trace || true")
    findings = [
        event
        for port in CARD_BY_PORT
        for event in holdfast.run_json("history", port)
        if event["what"] == EventType.FINDING_MADE
    ]
    sys.stdout.write(
        f"{ROUNDS * len(CARD_BY_PORT)} removals: {unbinds} drivers taken off by Holdfast, {len(findings)} findings\n"
    )
    # On a busy machine a process may need some seconds to close its card, which is reported.
    assert (unbinds, {event["data"]["kind"] for event in findings} - {"removal_waits_for_program"}) == ("0", set())
