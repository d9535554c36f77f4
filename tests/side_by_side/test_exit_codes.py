"""Today's clients end as those of 0.5.0 did while its services run, and their upgrade drains no further node."""

import pytest

from tests.releases.make_exit_codes import CHECK, RELEASES, STATES, start_host
from tests.side_by_side.upgrade import UPGRADE_ORDER, install_release

RELEASE = "6e0e2e97"

pytestmark = [pytest.mark.campaign, pytest.mark.system, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    return install_release(RELEASE, tmp_path_factory.mktemp(RELEASE))


@pytest.mark.parametrize("state", STATES)
async def test_calls_end_as_released_during_an_upgrade(python, state, tmp_path):
    expected = RELEASES[RELEASE][state]
    if state in {"pulled", "dead"}:  # since 0.6.0, a slot stands for the card that it has lost
        expected = expected | {
            "reset SLOT --dry-run": expected["reset ADDRESS --dry-run"],
            "reset SLOT --yes": expected["reset ADDRESS --yes --json"],
            "api reset SLOT": expected["api reset ADDRESS"],
        }
    async with start_host(state, tmp_path, services=python) as host:
        assert await host.run_all() == expected
        for service in UPGRADE_ORDER:
            host.bench.stack.old.discard(service)
            await host.bench.restart(service)
        assert await host.run(CHECK) == expected[CHECK]
