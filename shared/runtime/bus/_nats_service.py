"""The NATS micro service of a process. In that of nats-py, the metadata is fixed and an endpoint cannot be removed."""

import asyncio
from collections.abc import Callable, Mapping

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.micro.service import Endpoint, EndpointConfig, Service, ServiceConfig

from ._nats_client import PatchedNatsClient, close_subscription


class ReportingService(Service):
    """A micro service that adds the result of `ping_metadata` to its metadata for each ping."""

    def __init__(self, client: Client, config: ServiceConfig, ping_metadata: Callable[[], Mapping[str, str]]) -> None:
        super().__init__(client, config)
        self._fixed_metadata = dict(config.metadata or {})
        self._ping_metadata = ping_metadata
        self.groups: set[EndpointGroup] = set()
        self.lock = asyncio.Lock()  # for its discovery subjects

    async def _handle_ping_request(self, msg: Msg) -> None:
        self._metadata = {**self._fixed_metadata, **self._ping_metadata()}
        await super()._handle_ping_request(msg)


class EndpointGroup:
    """Endpoints that are added and removed together. The service can be discovered while it has such a group.

    The service's own `stop` would cancel the requests that are being handled. Our handlers only enqueue, so it is
    enough to unsubscribe.
    """

    def __init__(self, client: PatchedNatsClient, service: ReportingService) -> None:
        self._client = client
        self._service = service
        self._endpoints: list[Endpoint] = []

    async def open(self) -> None:
        """Start the service, unless it runs."""
        self._service.groups.add(self)
        async with self._service.lock:
            await self._service.start()

    async def add_endpoint(self, config: EndpointConfig) -> None:
        """Start to serve one more subject."""
        await self._service.add_endpoint(config)
        self._endpoints.append(self._service._endpoints[-1])  # noqa: SLF001 - no public way

    async def close(self) -> None:
        """Stop delivery."""
        service = self._service
        service.groups.discard(self)
        while self._endpoints:
            endpoint = self._endpoints.pop()
            service._endpoints.remove(endpoint)  # noqa: SLF001 - no public way
            if (subscription := endpoint._subscription) is not None:  # noqa: SLF001 - no public way
                await close_subscription(self._client, subscription)
        async with service.lock:
            verbs = {} if service.groups else service._subscriptions  # noqa: SLF001 - no public way
            while verbs:
                await close_subscription(self._client, verbs.popitem()[1])
