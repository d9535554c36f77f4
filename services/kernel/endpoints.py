"""NATS endpoints of the kernel service: slot status requests and driver calls."""

import asyncio
import contextlib
import shlex
from typing import Any, Final, cast

from holdfast.shared.health.device_state import DeviceFacts
from holdfast.shared.pcie import Address, AddressError
from holdfast.shared.protocol import Message, Reason, Refused, subjects
from holdfast.shared.protocol.fabric import Mode, PreviewLease
from holdfast.shared.protocol.requests import (
    DriverCall,
    DriverReply,
    ReadDevice,
    SlotReport,
    SlotReports,
    SlotRequest,
    SlotState,
)
from holdfast.shared.runtime import BusError, Request, Subscription, cancel_and_wait, start_tracked_task
from holdfast.shared.runtime.ports import DriverCallServer, FabricReader, RefusedError
from holdfast.shared.runtime.service import ServiceContext

from .interface import HostKernel
from .rebinds import PendingRebinds
from .router import KernelEventRouter

SERVICE_NAME: Final = "kernel"
_OWNER_POLL_S: Final = 0.25
_MAX_OWNER_POLLS: Final = 8
_SLOT_REQUEST_NAMES: Final = ("power_on", "power_off", "status")


class KernelEndpoints:
    """The kernel service's request handlers: slot requests and driver calls."""

    def __init__(
        self, context: ServiceContext, router: KernelEventRouter, kernel: HostKernel, rebinds: PendingRebinds
    ) -> None:
        self._context = context
        self._host = router.actor
        self._fabric = FabricReader(context.bus, context.host)
        self._kernel = kernel
        self._drivers = kernel.drivers
        self._rebinds = rebinds
        self._router = router
        self.driver_calls = DriverCallServer(
            context.host,
            self._handle_driver_call,
            router.read_driver_states,
            self._read_device,
            lambda _: router.refresh_driver_states(),
        )
        self._reply_tasks: set[asyncio.Task[Any]] = set()

    async def serve(self) -> Subscription:
        """Serve requests until the returned subscription is closed."""
        slots = {
            subjects.slot(self._context.host, "*", verb): (SlotRequest, self._on_slot_request)
            for verb in _SLOT_REQUEST_NAMES
        }
        return await self._context.bus.serve(SERVICE_NAME, {**slots, **self.driver_calls.endpoints})

    async def close(self) -> None:
        """Cancel the requests that are still being handled."""
        await cancel_and_wait(*self._reply_tasks)
        await self.driver_calls.close()

    async def _handle_driver_call(self, call: DriverCall) -> DriverReply:
        if self._context.ownership is not None and not self._context.ownership.is_held:
            # The process was frozen, so the call may be that of a lease that has ended. Its caller would repeat it.
            await asyncio.Event().wait()
        return await self._router.record_call(call, self._rebinds.handle_call)

    async def _read_device(self, request: ReadDevice) -> DeviceFacts | None:
        if request.driver_only:
            return DeviceFacts(driver=self._kernel.driver_name(request.device))
        was_recovering = self._router.is_recovering(request.device)
        facts = await self._drivers.read_device(request.device)
        # The reset of a recovery by the kernel leaves every card silent, and then unconfigured, for a while.
        looks_reset = facts is not None and (facts.responds is False or facts.is_unconfigured)
        return None if looks_reset and (was_recovering or self._router.is_recovering(request.device)) else facts

    def _on_slot_request(self, request: Request) -> None:
        start_tracked_task(self._reply_tasks, self._handle_slot_request(request))

    async def _handle_slot_request(self, request: Request) -> None:
        """Answer `pcie.<host>.<port>.slot.<request>`, unless the hotplug service drives that port."""
        if request.subject == subjects.slot(self._context.host, subjects.ALL_SLOTS_WILDCARD, "status"):
            await request.respond(await self._report_all_slots())
            return
        _, _, token, _, verb = request.subject.split(".")
        with contextlib.suppress(AddressError):
            if await self._is_left_to_hotplug(Address.parse(token)):
                request.leave_to_other_service()
                return
        message = cast("SlotRequest", request.message)
        report = await self._read_slot_report(token)
        if isinstance(report, Refused) or verb == "status":
            await request.respond(report)
        elif verb == "power_off" and (reply := await self._dismiss_lost_card(report, message)):
            await request.respond(reply)
        elif self._context.settings.mode is Mode.PROTECT:
            await self._router.slot_switch.switch(report, message, request.respond, on=verb == "power_on")
        else:
            await request.respond(await self._refuse_power_request(report, verb, message))

    async def _is_left_to_hotplug(self, port: Address) -> bool:
        """Hotplug may be the first to see that a slot has returned to pciehp. Neither service would then reply."""
        if self._context.settings.mode is Mode.PROTECT and self._kernel.has_pciehp(port):
            for _ in range(_MAX_OWNER_POLLS):
                if not self._host.is_taken_from_kernel(port) or await self._is_still_chosen(port):
                    break
                await asyncio.sleep(_OWNER_POLL_S)
        return self._host.is_taken_from_kernel(port)

    async def _is_still_chosen(self, port: Address) -> bool:
        with contextlib.suppress(BusError, RefusedError):
            return (await self._fabric.read_topology()).control(port).is_protected
        return True

    async def _report_all_slots(self) -> Message:
        try:
            return SlotReports(slots=await self._host.report_all_slots())
        except (BusError, RefusedError) as error:
            return Refused(reason=Reason.STOPPING, message=f"cannot read the slots: {error}")

    async def _read_slot_report(self, token: str) -> SlotReport | Refused:
        try:
            report = await self._host.read_slot_report(Address.parse(token))
        except (AddressError, BusError, RefusedError) as error:
            return Refused(reason=Reason.UNKNOWN_PORT, message=f"cannot read {token}: {error}")
        if report is None:
            return Refused(reason=Reason.UNKNOWN_PORT, message=f"{token} is not a hotplug slot, or does not respond")
        return self._router.slot_switch.add_progress(report)

    async def _dismiss_lost_card(self, report: SlotReport, request: SlotRequest) -> SlotReport | Refused | None:
        """Answer a power-off for which only the alarm is left to end; return None if there is more to do."""
        if report.state is not SlotState.OFF or report.devices:
            return None
        if await self._router.slot_switch.is_repeated_power_off(report, request):
            return report
        if request.overrides and (refusal := await self._find_power_off_refusal(report.port, request)):
            return refusal  # it may be the wrong bay
        with contextlib.suppress(BusError, RefusedError):
            if await self._host.dismiss_lost_card(report.port):
                return report
        return None

    async def _refuse_power_request(self, report: SlotReport, verb: str, request: SlotRequest) -> Refused:
        """Name the command that switches the slot, unless the gate would refuse that."""
        if verb == "power_off" and (refusal := await self._find_power_off_refusal(report.port, request)):
            return refusal
        if (name := self._kernel.find_slot_name(report.port)) is None:
            why = "the kernel controls this slot, but no hotplug driver is bound to it now; see `holdfast status`"
            return Refused(reason=Reason.POLICY, message=why)
        command = f"echo {int(verb == 'power_on')} > {shlex.quote(f'/sys/bus/pci/slots/{name}/power')}"
        return Refused(reason=Reason.POLICY, message=f"the kernel controls this slot; as root, run: {command}")

    async def _find_power_off_refusal(self, port: Address, request: SlotRequest) -> Refused | None:
        """Ask the fabric's gate. The command that the reply would suggest checks nothing."""
        try:
            preview = await self._fabric.preview_lease(
                PreviewLease.for_power_off(port, request.overrides, request.requested_by)
            )
        except BusError as error:
            return Refused(reason=Reason.STOPPING, message=f"cannot find the users of {port}: {error}")
        return preview if isinstance(preview, Refused) else preview.refused
