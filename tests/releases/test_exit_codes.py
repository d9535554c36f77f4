"""Commands and the Python API end as they did in the previous release. `make_exit_codes` records the next release."""

import pytest

from .make_exit_codes import RECORDED, STATES, start_host


@pytest.mark.timeout(600)
@pytest.mark.parametrize("state", STATES)
async def test_calls_end_as_released(state, tmp_path):
    async with start_host(state, tmp_path) as host:
        results = await host.run_all()
    assert results == RECORDED[state]
