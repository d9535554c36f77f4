"""Each subtree has its own mailbox, so a slow driver or device delays only its own requests."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from holdfast.shared.runtime import Actor, cancel_and_wait

from .locks import SubtreeKey
from .mailbox import FabricMessage, PortReadBatcher

MessageHandler = Callable[[FabricMessage], Awaitable[None]]


class SubtreeMailbox(Actor[FabricMessage]):
    """The mailbox of one subtree."""

    def __init__(
        self, subtree: SubtreeKey, receive: MessageHandler, refuse: MessageHandler, recover: Callable[[], object]
    ) -> None:
        """Create the mailbox. `recover` is called after a crash, and makes the fabric read the hardware again."""
        super().__init__(f"fabric {subtree or 'root complex'}")
        self.read_batcher = PortReadBatcher(partial(self.enqueue, urgent=True))
        self._receive = receive
        self._refuse = refuse
        self._recover = recover

    async def on_start(self) -> None:
        """After a crash, have the fabric finish what was interrupted."""
        if self.statistics().crashes:
            self._recover()

    async def receive(self, message: FabricMessage) -> None:
        """Handle one message."""
        await self._receive(message)

    async def refuse_message(self, message: FabricMessage) -> None:
        """Refuse a request that is still queued at shutdown."""
        await self._refuse(message)


class SubtreeMailboxes:
    """The subtree mailboxes of a host. Each starts with its first message."""

    def __init__(self, receive: MessageHandler, refuse: MessageHandler, recover: Callable[[], object]) -> None:
        self._create = partial(SubtreeMailbox, receive=receive, refuse=refuse, recover=recover)
        self._mailbox_and_task_by_subtree: dict[SubtreeKey, tuple[SubtreeMailbox, asyncio.Task[None]]] = {}

    def __getitem__(self, subtree: SubtreeKey) -> SubtreeMailbox:
        if subtree not in self._mailbox_and_task_by_subtree:
            mailbox = self._create(subtree)
            self._mailbox_and_task_by_subtree[subtree] = mailbox, asyncio.create_task(mailbox.run(), name=mailbox.name)
        return self._mailbox_and_task_by_subtree[subtree][0]

    @property
    def started_mailboxes(self) -> Iterable[SubtreeMailbox]:
        """The mailboxes that have been started."""
        return (mailbox for mailbox, _ in self._mailbox_and_task_by_subtree.values())

    async def stop(self) -> None:
        """Stop all mailboxes."""
        await cancel_and_wait(*(task for _, task in self._mailbox_and_task_by_subtree.values()))
        self._mailbox_and_task_by_subtree.clear()
