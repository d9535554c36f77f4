"""Mode guard beside other activity at random times: Holdfast does no harm and reports correct results.

A round is a hold and a reset of one of three slots. Meanwhile a card is inserted into the third slot and removed again,
the first card is reset in a loop, and the second is opened through VFIO. `ROUNDS=200 SEED=7` sets the number of rounds
and the random seed. `pytest -s` shows each round when it ends.
"""

import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Final

import pytest

from holdfast.shared.base.errors import SIGNAL_EXIT_BASE, ExitCode
from holdfast.shared.protocol.fabric import Mode

from .conftest import SLOTS
from .guest import Guest
from .holdfast import Holdfast
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2
from .vfio_holder import bind_to_vfio

ROUNDS: Final = int(os.environ.get("ROUNDS", "3"))
SEED: Final = int(os.environ.get("SEED", "1"))
pytestmark = pytest.mark.timeout(1200 + 300 * ROUNDS)
MODE: Final = Mode.GUARD
SETTINGS: Final = {"HOLDFAST_ALLOWED_S": "40", "HOLDFAST_OWNER_S": "40"}  # the guest is heavily loaded
# slub_debug detects a use after free at once.
PARAMETERS: Final = "slub_debug=FZP,kmalloc-* intel_iommu=on iommu=pt"
SLOT_3, CARD_3 = "0000:00:0a.0", "0000:03:00.0"
DEVICES: Final = (
    "intel-iommu",
    *SLOTS,
    "e1000e,bus=slot2,id=slot2-card,romfile=",
    "pcie-root-port,id=slot3,addr=0xa,chassis=3,slot=3",
)
# The allowed exit codes of a hold and a reset per slot. An open card is refused, and the third card may be removed.
OK, IN_USE, GONE = ExitCode.OK, ExitCode.POLICY, ExitCode.ABSENT
ALLOWED_EXIT_CODES: Final = {
    SLOT_1: (CARD_1, {OK}, {OK}),
    SLOT_2: (CARD_2, {OK, IN_USE}, {OK, IN_USE}),
    SLOT_3: (CARD_3, {OK}, {OK, GONE, ExitCode.FAILED}),
}
# No result: it was not known in time, or the fabric was silent for so long that the hold's tool was killed.
INCONCLUSIVE: Final = {ExitCode.HELD, ExitCode.UNREACHABLE, SIGNAL_EXIT_BASE + 9}
_COMMAND_S: Final = 4.0  # the approximate duration of a command
_DEVICES: Final = "/sys/bus/pci/devices"
POWER_OFF: Final = f"while [ -e {_DEVICES}/{CARD_3} ]; do echo 0 > /sys/bus/pci/slots/3/power; sleep 0.3; done"
REMOVE: Final = f"echo 1 > {_DEVICES}/{CARD_3}/remove"
WAIT_FOR_RESCAN: Final = f"until [ -e {_DEVICES}/{CARD_3} ]; do sleep 0.3; done"  # the background activity rescans
# Only shell builtins are used, because starting a process takes the emulated CPU a tenth of a second.
PRINT_STATE: Final = f"""
driver() {{ (cd -P $1/driver && echo ${{PWD##*/}}); }}
for port in {SLOT_1} {SLOT_2} {SLOT_3}; do driver /sys/bus/pci_express/devices/$port:pcie004; done
for card in {CARD_1} {CARD_2}; do driver {_DEVICES}/$card; read way < {_DEVICES}/$card/reset_method; echo $way; done
[ ! -e {_DEVICES}/{CARD_3} ] || driver {_DEVICES}/{CARD_3} || true  # a card that was just removed has none
"""
HEALTHY_STATE: Final = ["pciehp", "pciehp", "pciehp", "e1000e", "bus", "vfio-pci", "bus"]
_KERNEL_FAULT: Final = re.compile(
    r".*(?:BUG|WARNING:|Oops|general protection|Poison|Redzone|already free|refcount_t|blocked for more than).*"
)


class RoundRunner:
    """Runs rounds on one guest."""

    def __init__(self, guest: Guest, holdfast: Holdfast, *, fabric_dies: bool) -> None:
        self._guest, self._holdfast, self._fabric_dies = guest, holdfast, fabric_dies
        self._random = Random(SEED)  # noqa: S311 - the same again for the same seed

    def run_round(self) -> str:
        """Hold a slot during a card insertion and reset it during the card's removal. Return a summary."""
        port = self._random.choice(tuple(ALLOWED_EXIT_CODES))
        card, hold_codes, reset_codes = ALLOWED_EXIT_CODES[port]
        insert, removal = (
            partial(self._guest.plug, SLOT_3),
            self._random.choice((POWER_OFF, f"{REMOVE}; {WAIT_FOR_RESCAN}; {POWER_OFF}")),
        )

        dies_in_hold = self._random.random() < 0.5

        hold = self._run_with(insert, dies_in_hold, "hold", port, "--drivers", "unbind", "--", "sleep", "1")
        self._wait_for_state([*HEALTHY_STATE, "e1000e"])
        reset = self._run_with(partial(self._guest.run, removal), not dies_in_hold, "reset", card, "--yes")
        self._wait_for_state(HEALTHY_STATE)

        assert hold[0] in hold_codes | INCONCLUSIVE, hold[1]
        assert reset[0] in reset_codes | INCONCLUSIVE, reset[1]
        inconclusive = "".join(f"\n{output}" for code, output in (hold, reset) if code in INCONCLUSIVE)
        return f"{port} held {hold[0]}, reset {reset[0]}{inconclusive}"

    def _run_with(self, action: Callable[[], object], may_die: bool, command: str, *arguments: str) -> tuple[int, str]:
        """Run `holdfast`. At random times meanwhile, run `action` and, if requested, kill the fabric."""
        actions = (action, self._kill_fabric) if self._fabric_dies and may_die else (action,)
        with ThreadPoolExecutor() as threads:
            futures = [threads.submit(self._run_after, self._random.uniform(0, _COMMAND_S), item) for item in actions]
            result = self._holdfast.run(command, "--wait", "60", *arguments)
        for item in futures:
            item.result()
        return result

    def _run_after(self, pause_s: float, action: Callable[[], object]) -> None:
        time.sleep(pause_s)
        action()

    def _kill_fabric(self) -> None:
        self._holdfast.kill("fabric")
        self._holdfast.start("fabric")

    def _wait_for_state(self, state: list[str]) -> None:
        self._guest.eventually(lambda: self._guest.run(PRINT_STATE).split() == state, f"{state}")


@pytest.fixture
def background_activity(guest: Guest) -> Iterator[None]:
    """Reset one card, open another through VFIO, and rescan the bus, all in a loop."""
    bind_to_vfio(guest, CARD_2)
    for card in (CARD_1, CARD_2):
        guest.run(f"echo bus > {_DEVICES}/{card}/reset_method")
    program = guest.start(f"exec {sys.executable} -m tests.guest.background_activity {CARD_1} {CARD_2}")
    yield
    guest.run(f"kill {program.pid}")
    code, output = program.wait()
    _show(output)
    assert code == 0
    assert " 0 times," not in output


@pytest.mark.usefixtures("background_activity")
@pytest.mark.parametrize("fabric_dies", [False, True], ids=["fabric lives", "fabric dies"])
def test_holdfast_does_not_disturb_concurrent_activity(guest: Guest, holdfast: Holdfast, fabric_dies: bool) -> None:
    runner = RoundRunner(guest, holdfast, fabric_dies=fabric_dies)
    for number in range(1, ROUNDS + 1):
        start = time.monotonic()
        _show(f"round {number} of seed {SEED}: {runner.run_round()}, {time.monotonic() - start:.0f} s")
        assert _KERNEL_FAULT.findall(guest.console_log()) == []


def _show(line: str) -> None:
    print(line, flush=True)  # noqa: T201 - pytest shows it when the test fails
