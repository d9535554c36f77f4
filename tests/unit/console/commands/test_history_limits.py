"""A lower retention time is accepted only if every stored event is younger."""

from datetime import timedelta

import pytest

from holdfast.services.console.commands.history_limits import _check_nothing_is_deleted, _StreamReply, _StreamState
from holdfast.shared.base.errors import Failure
from holdfast.shared.runtime import wall_clock

DAY = 86_400 * 10**9


def test_a_retention_time_must_cover_the_oldest_event():
    config = {"max_age": 90 * DAY, "max_bytes": -1}
    stream = _StreamReply(config, _StreamState(1, 100, wall_clock() - timedelta(days=40, hours=1)))
    _check_nothing_is_deleted(stream, config | {"max_age": 41 * DAY})
    with pytest.raises(Failure, match="the history has 41 days"):
        _check_nothing_is_deleted(stream, config | {"max_age": 40 * DAY})
