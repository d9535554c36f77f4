"""A Failure must cross a process boundary, or a pool terminates its other workers inside their holds."""

import pickle

import pytest

from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.client._refusals import RequestRefused
from holdfast.shared.protocol import Reason, make_refusal


@pytest.mark.parametrize(
    "error",
    [Failure(ExitCode.HELD, "busy"), UsageError("bad"), RequestRefused(make_refusal(Reason.IN_USE, "no"), "hold")],
)
def test_a_failure_survives_pickling(error):
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
