"""With several hosts, the web UI reads only the data that a connected browser shows."""

import asyncio
import contextlib
from types import SimpleNamespace

import msgspec
import pytest

from holdfast.services.page import hosts, overview
from holdfast.shared.client import HostRow
from holdfast.shared.health import Health
from holdfast.shared.runtime import BusError, cancel_and_wait
from tests.simulated import simulated

pytestmark = simulated()
A_WHILE_S = 60


class Rig:
    """A `Hosts` whose reads of the overview are counted, and whose watches only record that they run."""

    def __init__(self, monkeypatch, configured, *, is_hub):
        self.joined, self.watched, self.reads, self.fault = ["a", "b", "c"], [], 0, None
        self.statistics = SimpleNamespace(is_hub=is_hub, connected=True)
        monkeypatch.setattr(overview, "list_hosts", self._list_hosts)
        monkeypatch.setattr(hosts.HostWatch, "run", lambda watch: self._watch(watch.session.host))
        self.hosts = hosts.Hosts(SimpleNamespace(statistics=lambda: self.statistics), "", configured)

    async def _list_hosts(self, _, names):
        self.reads += 1
        if self.fault == "error":
            raise BusError("no reply")
        while self.fault == "hang":  # noqa: ASYNC110
            await asyncio.sleep(1)
        return [HostRow(host=name, health=Health.HEALTHY, problems=()) for name in names or self.joined]

    async def _watch(self, host):
        self.watched.append(host)
        try:
            await asyncio.Event().wait()
        finally:
            self.watched.remove(host)

    async def __aenter__(self):
        self._task = asyncio.create_task(self.hosts.run())
        await asyncio.sleep(A_WHILE_S)
        return self

    async def __aexit__(self, *_):
        assert not self._task.done()
        await cancel_and_wait(self._task)

    @contextlib.asynccontextmanager
    async def browser(self, shown=""):
        """Yield the items that a browser has, which are kept current."""
        items = {}

        async def receive():
            async with contextlib.aclosing(self.hosts.stream_updates(shown)) as updates:
                async for update in updates:
                    items.update(
                        {name: msgspec.json.decode(item) for name, item in update.changed.items()} if update else {}
                    )
                    for name in update.removed if update else ():
                        del items[name]

        task = asyncio.create_task(receive())
        await asyncio.sleep(A_WHILE_S)
        yield items
        await cancel_and_wait(task)
        await asyncio.sleep(A_WHILE_S)


@pytest.mark.parametrize(("configured", "is_hub"), [(("lab",), True), (("a", "b", "c"), False)])
async def test_host_is_watched_once_and_only_while_it_is_shown(monkeypatch, configured, is_hub):
    async with Rig(monkeypatch, configured, is_hub=is_hub) as rig:
        assert (rig.reads, rig.watched) == (0, [])
        async with rig.browser() as first, rig.browser("a") as second, rig.browser("absent"):
            async with rig.browser("a"), rig.browser("b"):
                assert rig.watched == ["a", "b"]
                assert first.keys() == {"overview//", "summary//a", "summary//b", "summary//c"}
                assert second.keys() == {*first, "host/a/"}
            assert rig.watched == ["a"]
        reads = rig.reads
        await asyncio.sleep(A_WHILE_S)
        assert (rig.reads, rig.watched) == (reads, [])
        async with contextlib.aclosing(rig.hosts.stream_updates("a")) as updates:
            snapshot = (await anext(updates)).changed
        assert "host/a/" not in snapshot
        assert msgspec.json.decode(snapshot["overview//"])["stale_reason"]


async def test_single_host_is_always_watched_and_has_no_overview(monkeypatch):
    async with Rig(monkeypatch, ("lab",), is_hub=False) as rig:
        assert rig.watched == ["lab"]
        async with rig.browser() as items:
            assert (set(items), rig.reads) == ({"host/lab/"}, 0)


async def test_watch_follows_the_hosts_of_the_hub(monkeypatch):
    async with Rig(monkeypatch, ("lab",), is_hub=True) as rig, rig.browser("d") as items:
        for joined in (["d"], []):
            rig.joined = joined
            await asyncio.sleep(A_WHILE_S)
            assert (rig.watched, "host/d/" in items, "summary//d" in items) == (joined, bool(joined), bool(joined))


@pytest.mark.parametrize("fault", ["error", "hang", "disconnected"])
async def test_overview_is_stale_while_it_cannot_be_read(monkeypatch, fault):
    async with Rig(monkeypatch, ("lab",), is_hub=True) as rig, rig.browser() as items:
        for rig.fault in (fault, None):
            rig.statistics.connected = rig.fault != "disconnected"
            await asyncio.sleep(A_WHILE_S)
            assert bool(items["overview//"]["stale_reason"]) == bool(rig.fault)
