"""Start a service that `holdfast up` can do without, and that prefers a well-known TCP port."""

from typing import Final

from holdfast.shared.processes.process import ProcessError
from holdfast.shared.runtime import EXIT_CANNOT_LISTEN

from .nats_server import claim_free_port
from .subprocess_stack import SubprocessStack

_READY_TIMEOUT_S: Final = 30.0


def list_addresses(default: tuple[str, int], *, any_port: bool) -> list[str]:
    """Return the addresses to try, in order. With port 0, the service picks a free port as it binds.

    Another process can take the default port after this test, which only saves a failed start.
    """
    host, port = default
    if any_port:
        return [f"{host}:0"]
    try:
        claim_free_port(host, port)
    except OSError:
        return [f"{host}:0"]
    return [f"{host}:{port}", f"{host}:0"]


async def start_on_first_free(stack: SubprocessStack, name: str, variable: str, addresses: list[str]) -> str:
    """Start a service with the first address on which it can listen. Return its ready line. Raises ProcessError."""
    stack.service_environments.setdefault(name, {})[variable] = addresses[0]
    try:
        return await (await stack.spawn(name)).wait_ready(_READY_TIMEOUT_S)
    except ProcessError as error:
        await stack.processes.pop(name).stop(0)
        if error.code != EXIT_CANNOT_LISTEN or len(addresses) == 1:
            raise
    return await start_on_first_free(stack, name, variable, addresses[1:])
