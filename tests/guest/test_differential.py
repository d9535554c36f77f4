"""A few fixed seeds of the differential test. `make differ-guest` runs many seeds."""

from contextlib import closing

import pytest

from .differential.campaign import Campaign
from .differential.sequences import generate
from .packages import UnavailableError

pytestmark = pytest.mark.timeout(1500)
# In a bay with a power controller: a quick reseat, GHES, and a pull. EDR at a NIC, and above a switch whose link drops.
# No error follows the reseat: one that happens to arrive during nvme's probe hangs Linux, with or without Holdfast.
SEEDS = (190, 86, 8, 14, 26)


def test_protect_ends_where_linux_alone_does(kernel, tmp_path):
    log = []
    try:
        with closing(Campaign(kernel, tmp_path, 1, log.append)) as campaign:
            found = campaign.compare(list(map(generate, SEEDS)))
    except UnavailableError as missing:
        pytest.skip(str(missing))
    # A busy machine stalls the guest. The other differences do not depend on time.
    assert [why for reasons in found.values() for why in reasons if "stalled" not in why] == [], "\n".join(log)
    assert sum(" protect: " in line for line in log) >= len(SEEDS)
