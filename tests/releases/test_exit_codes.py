"""Commands and the Python API end as they did in earlier releases. `make_exit_codes` records the next release."""

import pytest

from .make_exit_codes import RELEASES, STATES, start_host

_BUS_DRY_RUNS = ("reset ADDRESS --dry-run", "reset ADDRESS --dry-run --json", "reset ADDRESS --dry-run --method bus")
_API_RESETS = ("api reset ADDRESS", "api reset_async SERIAL")
_BY_SLOT = ("reset SLOT --dry-run", "reset SLOT --yes", "api reset SLOT")
# The results of a release that no longer apply. The changelog must have each of them.
CHANGED = {
    # Since 0.6.0, a slot stands for the card that it has lost, and a reset tries to bring a dead card back.
    ("6e0e2e97", "pulled"): _BY_SLOT,
    ("6e0e2e97", "dead"): (
        *_BY_SLOT,
        *_BUS_DRY_RUNS,
        *_API_RESETS,
        "reset ADDRESS --yes --json",
        "api reset_checked ADDRESS",
    ),
    # 0.6.0 reported no error for these, by mistake.
    ("dd729025", "pulled"): (*_BUS_DRY_RUNS, *_API_RESETS, "reset SLOT --dry-run", "api reset SLOT"),
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("state", STATES)
async def test_calls_end_as_released(state, tmp_path):
    async with start_host(state, tmp_path) as host:
        results = await host.run_all()
    for release, recorded in RELEASES.items():
        changed = {call: (old, results[call]) for call, old in recorded[state].items() if results[call] != old}
        assert changed.keys() == {*CHANGED.get((release, state), ())}, (release, changed)
    for call in ("reset SLOT --dry-run", "api reset SLOT"):
        assert results[call] == results[call.replace("SLOT", "ADDRESS")]
