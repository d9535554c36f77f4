"""An injection says which earlier ones it cancels."""

import itertools

import pytest

from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.shared.protocol.requests import Inject, Injection

from .machine_bench import PORT, UPPER, MachineBench

# Each lasting fault, and the state that it sets.
FAULTS = (
    (Injection.STUCK_TRAINING, {}, lambda port, _: port.link.is_training_stuck),
    (Injection.STUCK_TRAINING, {"for_s": 5}, lambda port, _: port.link._next_training_s),
    (Injection.UNSTABLE_LINK, {"count": 5}, lambda port, _: port._drops_left),
    (Injection.DEGRADED_LINK, {"speed": 1}, lambda port, _: port.link._rate_limits),
    (Injection.SLOW_READY, {"for_s": 5}, lambda port, _: port._injected_ready_delay_s),
    (Injection.HANG, {"reason": "all_ones", "until": "never"}, lambda port, _: port.hang),
    (Injection.LINK_DOWN, {}, lambda port, _: port.is_link_cut),
    (Injection.INTERRUPT_DELAY, {"for_s": 5}, lambda _, irq: irq.injected_delay_s_by_source[PORT, "dpc"]),
    (Injection.INTERRUPT_LOST, {"count": 5}, lambda _, irq: irq.drop_count_by_source[PORT, "dpc"]),
)


async def test_a_note_names_exactly_the_faults_that_an_injection_changes():
    wrong = []
    for (fault, fields, read), later in itertools.product(FAULTS, Injection):
        machine = MachineBench().machine
        board = machine.board
        port = board.find_function(PORT).port
        machine.inject(Inject(what=fault, target=PORT, service="dpc", **fields))
        before = read(port, board.interrupts)
        if later is Injection.INSERT:
            port.remove_card()
        board.settle_and_raise_interrupts = lambda _: None  # a fault that takes effect is used up, and not cancelled
        reason = "link_down" if later is Injection.HANG else None
        request = Inject(what=later, target=PORT, service="dpc", for_s=1, state=True, reason=reason)
        try:
            note = machine.inject(request)
        except InvalidHardwareError:
            continue
        is_changed = read(port, board.interrupts) != before and later is not Injection.INTERRUPT
        if is_changed != (f"cancels the earlier {fault}" in note):
            wrong.append((fault, later, note))
    assert not wrong


async def test_a_delayed_injection_names_what_it_will_cancel(bench):
    bench.inject(Injection.REMOVE, PORT)
    bench.inject(Injection.STUCK_TRAINING, PORT)
    note = bench.machine.inject(Inject(what=Injection.INSERT, target=PORT, after_s=1))
    assert note == "when it is due, it cancels the earlier stuck_training"


async def test_a_flap_ends_an_earlier_link_down(bench):
    bench.inject(Injection.LINK_DOWN, PORT)
    assert "cancels the others" in bench.machine.inject(Inject(what=Injection.LINK_FLAP, target=PORT))


@pytest.mark.parametrize(("port", "is_shared"), [(PORT, False), (UPPER, True)])
async def test_the_delay_of_a_shared_interrupt_says_that_others_wake_the_service(bench, port, is_shared):
    note = bench.machine.inject(Inject(what=Injection.INTERRUPT_DELAY, target=port, service="aer", for_s=1))
    assert ("dpc also wakes aer" in note) == is_shared
