"""On a real host each subtree has its own mailbox, so a slow driver or device delays only its own requests."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Message, fabric
from holdfast.shared.runtime import Actor, cancel_and_wait

from .ledger.state import FabricState
from .locks import SubtreeKey
from .mailbox import FabricMessage, PortReadBatcher

MessageHandler = Callable[[FabricMessage], Awaitable[None]]


def functions_in_request(request: Message, state: FabricState) -> tuple[Address, ...]:
    """Return the functions that a request concerns; none if it concerns the whole host, or a lease that is not open."""
    match request:
        case fabric.Open() | fabric.TakeOver():
            lease_state = state.lease_by_id(request.id)
            if lease_state is None and isinstance(request, fabric.Open):
                return (request.port,)
        case fabric.ClientHeartbeat():
            lease_state = state.lease_by_id(request.lease)
        case fabric.ReadPortState() | fabric.PreviewLease() | fabric.HandOver():
            return (request.port,)
        case fabric.DumpConfigSpace():
            return (request.function,)
        case fabric.ReadRegisters() | fabric.AcknowledgeErrors():
            return tuple(operation.function for operation in request.operations)
        case _:
            token = getattr(request, "token", None)
            lease_state = None if token is None else state.lease_by_token(token)
    return () if lease_state is None else (lease_state.lease.port,)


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
