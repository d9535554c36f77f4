"""What a program does to the devices of a host. `holdfast` on the command line does it by the same functions."""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Unpack

import msgspec

from shared.failures import ExitCode, Failure, UsageError
from shared.protocol import ProtocolError, from_builtins
from shared.protocol.requests import Inject, Injected, Reset, ResetMethod

from ._holds import HoldClient, HoldTerms
from ._names import device_of, literal
from ._outcome import KEY_VARIABLE, Outcome, Steps, outer_leases, recovered
from ._session import Session, left_s
from ._status import HostStatus, host_status


class HostClient(Session):
    """An open connection to the services of a host. Devices are named as on the command line."""

    async def status(self) -> HostStatus:
        """Return what `holdfast status --json` prints."""
        return await host_status(self)

    async def reset(
        self,
        device: str,
        *,
        method: ResetMethod | None = None,
        domain: bool = False,
        despite: Sequence[str] = (),
        wait_s: float = 0.0,
        steps: Steps | None = None,
    ) -> Outcome:
        """Reset a function under a lease, and return what became of it. The options are those of `holdfast reset`."""
        until = asyncio.get_running_loop().time() + wait_s
        named, topology = await self.resolve(device, wait_s=wait_s)
        address = device_of(named, topology) if literal(device) is None else named  # a slot stands for its device
        port, outer = topology.lease_address(address), outer_leases()
        covering = {each.id for each in (await self.leases(port)).leases} if len(outer) > 1 else set()
        request = Reset(
            function=address,
            method=method,
            lease=next((each for each in outer if each in covering), outer[0] if outer else None),
            key=os.environ.get(KEY_VARIABLE, "") if outer else msgspec.UNSET,
            domain=domain,
            despite=tuple(despite),
        )
        steps = steps or Steps(self)
        try:
            return await recovered(self, "reset", request, port, steps, what=f"reset {address}", wait_s=left_s(until))
        except Failure as failure:
            if failure.code is not ExitCode.USAGE or request.key is msgspec.UNSET:
                raise
        # A coordinator of an early release refuses the field, and asks for no proof.
        request = msgspec.structs.replace(request, key=msgspec.UNSET)
        return await recovered(self, "reset", request, port, steps, what=f"reset {address}", wait_s=left_s(until))

    async def inject(self, what: str, where: str, **fields: Any) -> Injected:
        """Do to the simulated machine what a lab does to real hardware. `fields`: further ones of `Inject`, such as `for_s`."""
        return await self.do_inject(await self.injection(what, where, **fields))

    async def injection(self, what: str, where: str, **fields: Any) -> Inject:
        """Return an injection whose target, and `source`, may be named in any way."""
        fields |= {"what": what, "target": str((await self.resolve(where))[0])}
        if fields.get("source") is not None:
            fields["source"] = str((await self.resolve(fields["source"]))[0])
        return injection_of(fields, f"inject {what} {where}")

    async def do_inject(self, injection: Inject) -> Injected:
        """Do it."""
        return await self.ask("inject", injection, Injected, what=f"inject {injection.what} {injection.target}")

    @asynccontextmanager
    async def hold(self, *devices: str, **terms: Unpack[HoldTerms]) -> AsyncIterator[HoldClient]:
        """Hold the ports of all these devices while a block runs, which begins when they are masked.

        When a lease is lost, the block is cancelled, and LeaseLost raised.
        """
        async with Steps(self) as steps:
            held = HoldClient(self, steps)
            await held.begin(devices, **terms)
            try:
                async with held.kept():
                    yield held
            finally:
                await held.release()


def injection_of(fields: dict[str, Any], where: str) -> Inject:
    """Build one injection. Raises Failure, naming `where` and the field."""
    try:
        return from_builtins(fields, Inject)
    except ProtocolError as error:
        raise UsageError(f"{where}: {error}") from error
