"""Per-port DPC actor: reads the registers, publishes events and requests recovery. It never writes."""

from holdfast.shared.pcie import Address, Function
from holdfast.shared.protocol.events import ContainmentEntered, Event, EventType
from holdfast.shared.protocol.fabric import LeaseList
from holdfast.shared.runtime import use_trace
from holdfast.shared.runtime.ports import PortActor, PortActorSupervisor, WakeReason, request_recovery

from .containment import (
    ContainmentRegisters,
    containment_reads,
    decode_containment,
    make_unread_view,
    upstream_dpc_ports,
)
from .policy import (
    ContainmentDecision,
    ContainmentHandlingState,
    decide_containment,
    format_kernel_log_lines,
    handle_recovery_reply,
    recovery_cause,
)


class ContainmentActor(PortActor):
    """Actor that handles the containments of one port, one at a time."""

    def __init__(self, port: Address, supervisor: PortActorSupervisor) -> None:
        super().__init__(f"dpc {port}", port, supervisor)
        self._episode = ContainmentHandlingState()
        self._trace_id: str | None = None  # of the episode's containment

    def on_event(self, event: Event, wake_reason: WakeReason) -> None:
        """Schedule a reconcile, unless hotplug only reports that it deferred to a containment we already know."""
        if event.what is not EventType.SLOT_DEFERRED or not self._episode.is_event_published:
            super().on_event(event, wake_reason)

    async def reconcile(self, wake_reasons: frozenset[WakeReason]) -> None:
        """Read the DPC registers and request a recovery, unless one is in progress."""
        topology = self.supervisor.topology
        function = topology.find(self.port)
        if function is None:
            return
        containment, lease_list = await self._read_containment(function)
        if containment is None:
            return  # no response: an upstream port is contained, down or removed (P9)
        interrupt_only = wake_reasons == {WakeReason.INTERRUPT}
        decision = decide_containment(self._episode, containment, lease_list, topology, interrupt_only=interrupt_only)
        self._apply_decision(decision)
        if decision.request is None:
            return
        reply = await request_recovery(
            self.context, decision.request, self._trace_id, format_kernel_log_lines(containment)
        )
        if reply is None:
            self.schedule_retry()
        else:
            self._apply_decision(handle_recovery_reply(self._episode, containment, reply))

    async def _read_containment(self, function: Function) -> tuple[ContainmentRegisters | None, LeaseList]:
        """Read the port's DPC state and leases, as far as the firmware allows.

        The view is None if the port does not respond, except on a firmware-first host: a port that the firmware has
        handed over is recovered even then.
        """
        topology = self.supervisor.topology
        fabric = self.supervisor.fabric
        lease_list = LeaseList(leases=())
        if topology.firmware_first:
            _, lease_list = await fabric.read_port_state(self.port, ())
            if self.port not in lease_list.open_edr_ports:
                return make_unread_view(function), lease_list
        above = upstream_dpc_ports(topology, self.port, lease_list.open_edr_ports)
        values, lease_list = await fabric.read_port_state(self.port, containment_reads(function, above))
        containment = decode_containment(function, values)
        return make_unread_view(
            function
        ) if containment is None and topology.firmware_first else containment, lease_list

    def _apply_decision(self, decision: ContainmentDecision) -> None:
        self._episode = decision.episode
        if any(isinstance(event, ContainmentEntered) for event in decision.events):
            self._trace_id = self.context.traces.of_port(self.port).of_error
        elif not decision.episode.is_event_published:
            self._trace_id = None
        with use_trace(self._trace_id):
            for event in decision.events:
                self.context.events.publish(event, self.port, cause=recovery_cause(self.supervisor.topology))
