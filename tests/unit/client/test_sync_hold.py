"""`holdfast.hold()` runs its client in a thread, and must always get that thread back."""

import contextlib
import threading
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from holdfast.shared.client import _sync_hold


@pytest.mark.timeout(60)
def test_p2_ctrl_c_while_the_hold_is_being_granted_releases_it(monkeypatch):
    granting, cancel_is_queued, steps = threading.Event(), threading.Event(), []

    class InterruptedFuture(Future):
        def result(self, *_):
            granting.wait()
            raise KeyboardInterrupt

    @contextlib.asynccontextmanager
    async def hold(*_, **__):
        granting.set()
        cancel_is_queued.wait()  # the client starts its keeper without yielding to the loop
        try:
            yield SimpleNamespace(variables={})
        finally:
            steps.append("released")

    join = threading.Thread.join
    monkeypatch.setattr(threading.Thread, "join", lambda thread: (cancel_is_queued.set(), join(thread)))
    monkeypatch.setattr(_sync_hold, "Future", InterruptedFuture)
    monkeypatch.setattr(
        _sync_hold, "connect_to_host", lambda *_, **__: contextlib.nullcontext(SimpleNamespace(hold=hold))
    )
    with pytest.raises(KeyboardInterrupt), _sync_hold.hold("00:01.0"):
        steps.append("block")
    assert steps == ["released"]
