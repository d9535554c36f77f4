"""An event loop for many processes in virtual time: what happens next is drawn from a seed, and sleeping costs nothing.

Each process is a `SimulatedNode`. What runs for it is known by a context variable, so it needs no loop of its own. Within a node
callbacks run in the order in which they were planned, as in any event loop; which node runs next is drawn. A node may be
paused, as by SIGSTOP; killed, as by SIGKILL: nothing of it runs any more, no `finally` either; and its clock may run
fast or slow.

Tasks and futures hash by a number, for sets of them are iterated in the order of their hashes, and an address is another
in every run.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import itertools
import random
import struct
import sys
import zlib
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final, NoReturn, TypeVar

STEP_S: Final = 1e-5  # so nothing happens at the same instant as something else
_SPREAD: Final = 0x9E3779B97F4A7C15  # 2**64 by the golden ratio (Knuth 6.4)
_WITHOUT_PAUSE_MAX: Final = 1_000_000  # callbacks in a row: something waits by asking again and again
_PENDING_SHOWN: Final = 12
_BURIALS_MAX: Final = 3  # rounds of cancelling at the end: what ends may begin something
_BURIAL_S: Final = 60.0  # of the simulation, for each

T = TypeVar("T")
_current: contextvars.ContextVar[SimulatedNode] = contextvars.ContextVar("node")


class Stuck(Exception):
    """Nothing can happen any more, or something happens for ever in one instant. The text names what is pending."""


class _Numbered:
    def __init__(self, number: int, *args: Any, **named: Any) -> None:
        """Be numbered first: asyncio puts a task into a set while it is made."""
        self._number = number
        super().__init__(*args, **named)

    def __hash__(self) -> int:
        """Return the number, spread: numbers in a row that come and go make a set slow."""
        return self._number * _SPREAD & sys.maxsize

    __eq__ = object.__eq__


class SimulatedFuture(_Numbered, asyncio.Future[Any]):
    """A future that hashes by its number."""


class SimulatedTask(_Numbered, asyncio.Task[Any]):
    """A task that hashes by its number."""


class SimulatedNode:
    """One process of a simulation: its callbacks that wait, its tasks, and its clock."""

    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.number = number
        self.killed = False
        self.paused = False
        self.ready: deque[asyncio.Handle] = deque()
        self.tasks: dict[SimulatedTask, None] = {}
        self._rate = 1.0
        self._since = 0.0  # of the simulation's time, when the rate was set; and this node's time at that moment
        self._then = 0.0

    def __repr__(self) -> str:
        return f"<{self.name}>"

    def time(self, now: float) -> float:
        """Return what this node's clock shows at `now` of the simulation."""
        return self._then + (now - self._since) * self._rate

    def moment(self, time: float) -> float:
        """Return when its clock will show `time`."""
        return self._since + (time - self._then) / self._rate

    def drift(self, rate: float, now: float) -> None:
        """Let this node's clock run at another rate from `now` on."""
        self._then, self._since, self._rate = self.time(now), now, rate


class SimulatedLoop(asyncio.BaseEventLoop):
    """The loop. `digest` is the same for two runs exactly if the same nodes ran in the same order at the same times."""

    def __init__(self, seed: int = 0, *, step_s: float = STEP_S) -> None:
        """Begin at 0. Each callback takes `step_s`."""
        super().__init__()
        self.now = 0.0
        self.steps = 0
        self.digest = 0
        self.crashes: list[str] = []  # exceptions that no task and no caller took
        self._step_s = step_s
        self._dice = random.Random(seed)  # noqa: S311 - to repeat a run, not to keep a secret
        self._numbers = itertools.count(1)
        self._timers: list[tuple[float, int, asyncio.TimerHandle, SimulatedNode]] = []
        self._nodes: list[SimulatedNode] = []
        self._waiting: list[SimulatedNode] = []  # those that have something to do, each once
        self._closed = False
        self._stopping = False
        self.ending = False  # at the end, when killed nodes run once more
        self._outside = self.node("outside")

    # --- Nodes ---

    def node(self, name: str) -> SimulatedNode:
        """Make a node. What is started in `within` runs on it."""
        made = SimulatedNode(name, next(self._numbers))
        self._nodes.append(made)
        return made

    def within(self, node: SimulatedNode) -> contextvars.Context:
        """Return a context in which callbacks and tasks are this node's."""
        context = contextvars.copy_context()
        context.run(_current.set, node)
        return context

    @property
    def current(self) -> SimulatedNode:
        return _current.get(self._outside)

    def kill(self, node: SimulatedNode) -> None:
        """End a node at once: what it was doing stops at its next wait, and nothing that it does until then counts."""
        node.killed = True
        if node in self._waiting:
            self._waiting.remove(node)

    def pause(self, node: SimulatedNode) -> None:
        """Stop a node: what is for it waits."""
        node.paused = True
        if node in self._waiting:
            self._waiting.remove(node)

    def resume(self, node: SimulatedNode) -> None:
        node.paused = False
        if node.ready and self._runs(node) and node not in self._waiting:
            self._waiting.append(node)

    def _is_dead(self, node: SimulatedNode) -> bool:
        return node.killed and not self.ending

    def _runs(self, node: SimulatedNode) -> bool:
        return not node.paused and not self._is_dead(node)

    def pending(self) -> list[str]:
        return [f"{node.name}: {task.get_name()}" for node in self._nodes if not node.killed for task in node.tasks]

    # --- Running ---

    def run_forever(self) -> None:
        """Run until stopped. Raises Stuck."""
        asyncio.events._set_running_loop(self)  # noqa: SLF001 - what every loop does
        since = self.steps
        try:
            while not self._stopping:
                while not self._waiting:
                    self._jump()
                    since = self.steps
                if self._timers and self._timers[0][0] <= self.now:
                    self._due()
                if self.steps - since > _WITHOUT_PAUSE_MAX:
                    raise Stuck(
                        f"livelock: virtual time has not advanced since {self.now:.6f} s; running: {self._waiting}"
                    )
                self._step()
        finally:
            self._stopping = False
            asyncio.events._set_running_loop(None)  # noqa: SLF001

    def _step(self) -> None:
        """Run the next callback of a node that is drawn."""
        place = int(self._dice.random() * len(self._waiting)) if len(self._waiting) > 1 else 0
        node = self._waiting[place]
        handle = node.ready.popleft()
        if not node.ready:
            del self._waiting[place]
        if handle.cancelled():
            return
        self.steps += 1
        self.now += self._step_s
        self.digest = zlib.crc32(struct.pack("<dI", self.now, node.number), self.digest)
        handle._run()  # noqa: SLF001 - what every loop does

    def _jump(self) -> None:
        """Let time pass until the next timer."""
        while self._timers and (self._timers[0][2].cancelled() or self._is_dead(self._timers[0][3])):
            heapq.heappop(self._timers)
        if not self._timers:
            shown = ", ".join(self.pending()[:_PENDING_SHOWN])
            raise Stuck(f"deadlock: no task can run at {self.now:.6f} s; pending: {shown}")
        self.now = max(self.now, self._timers[0][0])
        self._due()

    def _due(self) -> None:
        while self._timers and self._timers[0][0] <= self.now:
            _, _, handle, node = heapq.heappop(self._timers)
            if not handle.cancelled():
                self._plan(handle, node)

    def _plan(self, handle: asyncio.Handle, node: SimulatedNode) -> None:
        if not node.ready and self._runs(node):
            self._waiting.append(node)
        node.ready.append(handle)

    def release(self) -> None:
        """Let killed and paused nodes run once more, so that their tasks can be cancelled."""
        self.ending = True
        for node in self._nodes:
            self.resume(node)

    def close(self) -> None:
        """Cancel everything that still waits, on killed nodes as well, whose work reaches nothing any more."""
        if self._closed:
            return
        self.release()
        for _ in range(_BURIALS_MAX):
            if pending := [task for node in self._nodes for task in node.tasks]:
                self.run_until_complete(_cancelled(pending))
        self._closed = True

    # --- What asyncio asks of a loop ---

    def time(self) -> float:
        """Return the time on the clock of the node that runs."""
        return self.current.time(self.now)

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Plan a callback on the node of its context."""
        handle = asyncio.Handle(callback, args, self, context)
        self._plan(handle, self._node_of(context))
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # there is one thread

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self._node_of(context).time(self.now) + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        node = self._node_of(context)
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (max(node.moment(when), self.now), next(self._numbers), handle, node))
        return handle

    def _node_of(self, context: contextvars.Context | None) -> SimulatedNode:
        return self.current if context is None else context.get(_current, self._outside)

    def create_future(self) -> SimulatedFuture:
        return SimulatedFuture(next(self._numbers), loop=self)

    def create_task(  # type: ignore[override]
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
        **more: Any,
    ) -> SimulatedTask:
        """Return a task of the node of its context."""
        node, number = self._node_of(context), next(self._numbers)
        called = f"task {number}" if name is None else str(name)
        task = SimulatedTask(number, coro, loop=self, name=called, context=context, **more)
        node.tasks[task] = None
        task.add_done_callback(lambda done: node.tasks.pop(done, None))
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Note what went wrong where no one looked."""
        if not self.ending and not self.current.killed:
            self.crashes.append(f"{self.current.name}: {context.get('message')}: {context.get('exception')!r}")

    def add_signal_handler(self, *_: object) -> None:
        """Do nothing: a simulation gets no signals, it is told of them."""

    def run_in_executor(self, *_: object) -> NoReturn:
        """Refuse: what threads do happens in no order that a seed gives."""
        raise NotImplementedError("a simulation has no threads")

    def remove_signal_handler(self, _: int) -> bool:
        """Say that there was none."""
        return False


async def _cancelled(tasks: list[SimulatedTask]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks, timeout=_BURIAL_S)
