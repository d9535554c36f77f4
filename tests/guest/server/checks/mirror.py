"""How long the mirror that holds the ledger and the NATS store stalls when a drive is pulled, or fails."""

import time
from collections.abc import Iterator
from typing import Final

from tests.guest.links import Action
from tests.guest.recovery.removal import UNDISTURBED_S
from tests.guest.server.bed import ServerBed
from tests.guest.server.layout import BAY_A21
from tests.guest.server.load import WriteResult, writing
from tests.guest.server.mirror import DATA_FILE

from .row import Row, compare_times

_PULLS: Final[dict[Action, str]] = {"pull": "is pulled, without DPC", "yank": "is pulled, with DPC"}
_ACTIONS: Final[dict[Action, str]] = {**_PULLS, "stuck 3": "fails in its slot"}
_MARGINS_S: Final = {"default": (0.1, _ACTIONS), "override `drive`": (1.0, _PULLS)}
_SLOT: Final = BAY_A21  # the member that has DPC


def check_mirror(bed: ServerBed, runs: int = 3) -> Iterator[Row]:
    """Lose a member of the mirror under writes, and compare the medians of each loss's longest stall."""
    bed.stop_holdfast()
    alone = {action: [_pull_member(bed, action).stall_s for _ in range(runs)] for action in _ACTIONS}
    for setting, (margin_s, actions) in _MARGINS_S.items():
        bed.protects_drives = setting != "default"
        with bed.protected():
            for action, name in actions.items():
                results = [_pull_member(bed, action) for _ in range(runs)]
                stalls_s = [result.stall_s for result in results]
                check = f"mirror stall when a drive {name} ({setting})"
                row = compare_times(check, alone[action], stalls_s, margin_s)
                if errors := sum(result.errors for result in results):
                    row = row._replace(protect=f"{row.protect}, {errors} I/O errors", met=False)
                yield row


def _pull_member(bed: ServerBed, action: Action) -> WriteResult:
    bed.wait_until_settled()
    with writing(bed.guest, DATA_FILE) as results:
        time.sleep(1)
        bed.pull(_SLOT, action=action, undisturbed_s=UNDISTURBED_S)
        time.sleep(1)
    bed.seat(_SLOT)
    bed.mirror.replace_member(_SLOT)
    return results[0]
