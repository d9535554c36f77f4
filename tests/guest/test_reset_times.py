"""Measure resets by the kernel and by Holdfast on the same host. `pytest -s` shows the times."""

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from .faults import KILL_CARD
from .guest import Guest
from .holdfast import Holdfast

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(1800)]
MODE: Final = Mode.GUARD
PORTS: Final = tuple(f"0000:00:{number:02x}.0" for number in range(8, 16))
CARDS: Final = tuple(f"0000:{number:02x}:00.0" for number in range(1, 9))
DEVICES: Final = tuple(
    device
    for number in range(1, 9)
    for device in (
        f"pcie-root-port,id=slot{number},addr={number + 7:#x},chassis={number},slot={number}",
        f"e1000e,bus=slot{number},id=card{number},romfile=",
    )
)
_TWO_RESETS_S: Final = 240.0  # the kernel tries twice, and waits 65 s each time
_DEVICES: Final = "/sys/bus/pci/devices"


def measure(label: str, work: Callable[[], object]) -> None:
    """Run `work` and print its duration."""
    start = time.monotonic()
    work()
    sys.stdout.write(f"{label}: {time.monotonic() - start:.1f} s\n")


def reset_concurrently(guest: Guest, files: list[str]) -> None:
    """Write to several reset files concurrently."""
    guest.run(f"for it in {' '.join(files)}; do echo 1 > {_DEVICES}/$it & done; wait")


def test_eight_cards_are_reset_at_once(guest: Guest, holdfast: Holdfast) -> None:
    devices = [guest.inode(card) for card in CARDS]
    guest.run(f"for it in {' '.join(CARDS)}; do echo bus > {_DEVICES}/$it/reset_method; done")
    measure("eight by reset", lambda: reset_concurrently(guest, [f"{card}/reset" for card in CARDS]))
    if guest.run(f"ls {_DEVICES}/{PORTS[0]} | grep reset_subordinate || true"):
        measure(
            "eight by reset_subordinate",
            lambda: reset_concurrently(guest, [f"{port}/reset_subordinate" for port in PORTS]),
        )

    def by_holdfast() -> None:
        with ThreadPoolExecutor(len(CARDS)) as threads:
            for code, output in threads.map(
                lambda card: holdfast.run("reset", card, "--method", "bus", "--yes"), CARDS
            ):
                assert code == 0, output

    measure("eight by holdfast reset", by_holdfast)
    assert [guest.inode(card) for card in CARDS] == devices


def test_a_dead_card_whose_link_stays_up_is_reset(guest: Guest, holdfast: Holdfast) -> None:
    guest.run(f"echo bus > {_DEVICES}/{CARDS[0]}/reset_method; setpci -s {PORTS[0]} {KILL_CARD}")
    measure("a dead card by holdfast reset", lambda: sys.stdout.write(str(holdfast.run("reset", CARDS[0], "--yes"))))
    by_kernel = guest.start(f"echo 1 > {_DEVICES}/{CARDS[0]}/reset")
    measure("a dead card by reset", lambda: by_kernel.wait(_TWO_RESETS_S))
