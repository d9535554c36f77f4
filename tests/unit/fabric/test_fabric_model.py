"""Compare the fabric's state with a reference model, over random requests and crashes."""

import asyncio
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.fabric import (
    Close,
    Closed,
    Heartbeat,
    HeartbeatAck,
    Opened,
    Priority,
    Scope,
    TakenOver,
    TakeOver,
)

from .fabric_requests import make_open_request, refusal_reason, role_of
from .fake_hardware import DOWN, DPC_STATUS, ENABLES, OTHER, OTHER_CARD, ROOT, FabricRig, make_config_space
from .quarantine_helpers import contain
from .reference_state import SLOTS, ReferenceLease, ReferenceState

SCOPES = st.sampled_from((Scope.DRIVER_CALLBACKS, Scope.LINK_RESET))


class FabricStateMachine(RuleBasedStateMachine):
    """One fabric that gets random lease requests."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.new_event_loop()
        self.folder = tempfile.TemporaryDirectory()
        self.rig = self.run(FabricRig(Path(self.folder.name) / "ledger").start())
        self.reference = ReferenceState()
        self.stale_tokens: list[int] = []

    def run(self, coroutine: Any) -> Any:
        return self.loop.run_until_complete(coroutine)

    def teardown(self) -> None:
        self.rig.ledger.close()
        self.folder.cleanup()
        self.loop.close()

    def any_lease(self, data: st.DataObject) -> ReferenceLease:
        return data.draw(st.sampled_from(self.reference.leases))

    @rule(port=st.sampled_from((ROOT, DOWN, DOWN, OTHER)), priority=st.sampled_from(Priority), scope=SCOPES)
    def open(self, port: Any, priority: Priority, scope: Scope) -> None:
        request = make_open_request(port, priority, scope)
        reply = self.run(self.rig.send(request, role_of(priority)))
        before = {item.id: item.token for item in self.reference.leases}
        if self.reference.open(request.id, port, priority, request.scope):
            assert isinstance(reply, Opened), reply
            assert set(reply.preempted) == before.keys() - {item.id for item in self.reference.leases}
            self.stale_tokens += [before[item] for item in reply.preempted]
        else:
            assert refusal_reason(reply) in {Reason.LEASE_CONFLICT, Reason.QUARANTINED}

    @precondition(lambda self: self.reference.leases)
    @rule(data=st.data())
    def close(self, data: st.DataObject) -> None:
        lease = self.any_lease(data)
        assert isinstance(self.run(self.rig.send(Close(token=lease.token), role_of(lease.priority))), Closed)
        self.reference.end(lease)
        self.stale_tokens.append(lease.token)

    @precondition(lambda self: self.reference.leases)
    @rule(data=st.data())
    def take_over(self, data: st.DataObject) -> None:
        lease = self.any_lease(data)
        taken_over = self.run(self.rig.send(TakeOver(id=lease.id, holder="me"), role_of(lease.priority)))
        assert isinstance(taken_over, TakenOver), taken_over
        self.stale_tokens.append(lease.token)
        self.reference.take_over(lease)

    @precondition(lambda self: len(self.stale_tokens) % 4 == 0)  # or it would take most steps
    @rule()
    def quarantine(self) -> None:
        """Quarantine a port whose card fails too often, or release it if it is quarantined."""
        releases = bool(self.reference.quarantined)
        request = make_open_request(OTHER, releases_quarantine=releases)
        reply = self.run(self.rig.send(request))
        if not self.reference.open(request.id, OTHER, request.priority, request.scope, releases_quarantine=releases):
            assert refusal_reason(reply) is Reason.LEASE_CONFLICT
        elif releases:
            self.rig.hardware.set(OTHER, DPC_STATUS, 0)
            self.rig.hardware.bring_up(OTHER, OTHER_CARD)
        else:
            self.run(contain(self.rig, reply.lease, 1, OTHER, OTHER_CARD))
            closed = self.run(self.rig.send(Close(token=reply.lease.token, quarantine=(OTHER,), why="it fails")))
            assert isinstance(closed, Closed), closed
            self.reference.end(self.reference.leases[-1])
            self.reference.quarantined.append(OTHER)

    @rule(serial=st.sampled_from((0x33, 0x34)))
    def crash(self, serial: int) -> None:
        """Restart the fabric from its ledger. Another card may have been inserted meanwhile."""
        if not self.reference.quarantined:
            self.rig.hardware.spaces[OTHER_CARD] = make_config_space(DeviceType.ENDPOINT, serial=serial)
        self.run(self.rig.restart())

    @invariant()
    def state_matches_reference(self) -> None:
        state = self.rig.fabric._executor.state
        expected = [(item.id, item.port, item.priority, item.scope, item.token) for item in self.reference.leases]
        assert sorted(
            (item.lease.id, item.lease.port, item.lease.priority, item.lease.scope, item.lease.token)
            for item in state.leases
        ) == sorted(expected)
        assert state.last_token == self.reference.last_token
        assert state.quarantined_ports == set(self.reference.quarantined)
        assert {item.retired.lease.id for item in state.ended_leases} <= set(self.reference.ended)

    @invariant()
    def cached_properties_match_recomputed_ones(self) -> None:
        state = self.rig.fabric._executor.state
        uncached: FabricState = msgspec.structs.replace(state)
        assert not uncached.__dict__
        assert state.topology == uncached.topology
        assert [state.snapshot_of(item.function.address) for item in state.snapshots] == list(state.snapshots)

    @invariant()
    def slot_is_masked_exactly_while_a_lease_covers_it(self) -> None:
        for slot in SLOTS:
            if slot not in self.reference.quarantined:
                assert self.rig.hardware.enables(slot) == (0 if self.reference.is_masked(slot) else ENABLES), slot

    @invariant()
    def stale_tokens_are_refused(self) -> None:
        for token in self.stale_tokens[-3:]:
            assert not isinstance(self.run(self.rig.send(Heartbeat(token=token))), HeartbeatAck)


@pytest.mark.parametrize("examples", [8, pytest.param(60, marks=pytest.mark.system)])
def test_state_matches_reference_model(examples: int) -> None:
    quick = settings(
        max_examples=examples,
        stateful_step_count=40,
        derandomize=True,
        phases=(Phase.generate,),  # shrinking a failure takes minutes
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(FabricStateMachine, settings=quick)
