"""The current content of the web UI, as named JSON items. Each browser is sent the items that it lacks.

So a browser that was disconnected for a second or a night needs no special handling: it gets the differences.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Any, Final

import msgspec

_COALESCE_S: Final = 0.1  # changes within this time are sent together
KEEPALIVE_INTERVAL_S: Final = 3.0  # a browser that misses three of these marks its data as stale, and reconnects
NO_HOST: Final = ""  # in the names of the overview's items: `summary//host-a`


class ViewUpdate(msgspec.Struct, frozen=True, omit_defaults=True):
    """The items that a browser has to replace in, or remove from, its copy of the view state."""

    changed: dict[str, msgspec.Raw] = {}
    removed: tuple[str, ...] = ()


class ViewState:
    """The items that browsers display. Each name starts with a kind and a host: `port/lab/0000:3b:00.0`."""

    def __init__(self) -> None:
        self._encoded_item_by_name: dict[str, bytes] = {}
        self._changed = asyncio.Event()  # replaced after each change
        self._browser_count = 0
        self.has_browsers = asyncio.Event()

    def replace_items(self, kind: str, items: Mapping[str, Any]) -> None:
        """Replace all items whose name starts with `kind/`."""
        new = {f"{kind}/{name}": msgspec.json.encode(item, enc_hook=str) for name, item in items.items()}
        old = {name: item for name, item in self._encoded_item_by_name.items() if name.startswith(f"{kind}/")}
        if new == old:
            return
        others = {name: item for name, item in self._encoded_item_by_name.items() if name not in old}
        # An unchanged item stays the same object, which is how `stream_updates` recognises it.
        self._encoded_item_by_name = others | {
            name: old[name] if old.get(name) == item else item for name, item in new.items()
        }
        self._notify_browsers()

    def remove_host(self, host: str) -> None:
        """Remove all items of a host."""
        self._encoded_item_by_name = self._select_items(lambda other: other != host)
        self._notify_browsers()

    def _select_items(self, is_wanted: Callable[[str], bool]) -> dict[str, bytes]:
        return {name: item for name, item in self._encoded_item_by_name.items() if is_wanted(name.split("/")[1])}

    def _notify_browsers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def stream_updates(
        self, is_wanted: Callable[[str], bool] = lambda _: True
    ) -> AsyncGenerator[ViewUpdate | None]:
        """Yield all items of the wanted hosts, then each change. Yield None as a keepalive if there is none."""
        self._browser_count += 1
        self.has_browsers.set()
        try:
            sent: dict[str, bytes] = {}
            while True:
                changed = self._changed
                current = self._select_items(is_wanted)
                new = {name: msgspec.Raw(item) for name, item in current.items() if sent.get(name) is not item}
                removed = tuple(name for name in sent if name not in current)
                yield ViewUpdate(new, removed) if new or removed or not sent else None
                sent = current
                try:
                    async with asyncio.timeout(KEEPALIVE_INTERVAL_S):
                        await changed.wait()
                    await asyncio.sleep(_COALESCE_S)
                except TimeoutError:
                    pass
        finally:
            self._browser_count -= 1
            if not self._browser_count:
                self.has_browsers.clear()
