"""Test function-level resets: which methods the registers advertise, and what each method writes."""

import pytest

from holdfast.shared.pcie import NO_ANSWER, Address, Capabilities, Function, Identity, RegisterValue, timing
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol.config_access import Pause, RunOperations
from holdfast.shared.protocol.fabric import Verb
from holdfast.shared.protocol.requests import ResetMethod
from holdfast.shared.recovery import apply_reset, supported_function_resets
from tests.effect_runner import run_logic

IDENTITY = Identity(vendor=0x8086, device=1, class_code=0, revision=0, subsystem=0)
EXPRESS, AF, PM = 0x40, 0x80, 0xC0
FLR, AF_FLR = ResetMethod.FLR, ResetMethod.AF_FLR
STOP = (0x04, 2, 0, 0x400)  # Command: only Interrupt Disable
CARD = Function(
    Address.parse("01:00.0"),
    DeviceType.ENDPOINT,
    IDENTITY,
    Capabilities(express=EXPRESS, advanced_features=AF, power_management=PM),
)


def supported_methods(af: RegisterValue, pm: RegisterValue) -> frozenset[ResetMethod]:
    def answer(effect: RunOperations) -> tuple[RegisterValue, ...]:
        assert [(operation.verb, operation.offset) for operation in effect.operations] == [
            (Verb.READ, AF + 3),
            (Verb.READ, PM + 4),
        ]
        return af, pm

    return run_logic(supported_function_resets(CARD), answer)


@pytest.mark.parametrize(
    ("af", "pm", "methods"),
    [
        (0x03, 0x0000, {AF_FLR, ResetMethod.PM}),
        (0x01, 0x0000, {ResetMethod.PM}),
        (0x03, 0x0008, {AF_FLR}),
        (0x03, 0x0003, {AF_FLR}),
        (NO_ANSWER, NO_ANSWER, set()),
    ],
    ids=["both", "no_af_flr", "no_soft_reset", "not_in_d0", "p9_no_answer"],
)
def test_supported_methods_follow_the_registers(
    af: RegisterValue, pm: RegisterValue, methods: set[ResetMethod]
) -> None:
    assert supported_methods(af, pm) == methods


def reset_trace(method: ResetMethod, pending_s: float = 0.0) -> list[tuple[int, int, int, int] | float]:
    """Return the writes and the pauses of a reset of a function that has transactions pending for so long."""
    trace: list[tuple[int, int, int, int] | float] = []

    def answer(effect):
        now = sum(item for item in trace if isinstance(item, float))
        match effect:
            case RunOperations():
                writes = [item for item in effect.operations if item.verb is not Verb.READ]
                trace.extend((write.offset, write.width, write.mask, write.value) for write in writes)
                return tuple(0x21 if now < pending_s else 0 for _ in effect.operations)
            case Pause(seconds) if seconds:
                trace.append(seconds)
        return now + effect.seconds

    run_logic(apply_reset(CARD, method), answer)
    return trace


@pytest.mark.parametrize("method", [FLR, AF_FLR])
@pytest.mark.parametrize(("pending_s", "waited_s"), [(0.05, 0.05), (100.0, timing.TRANSACTIONS_PENDING_MAX_S)])
def test_an_flr_waits_for_pending_transactions_as_long_as_linux_does(method, pending_s, waited_s) -> None:
    stop, *pauses, _reset, _completion = reset_trace(method, pending_s)
    assert stop == STOP
    assert waited_s <= sum(pauses) < 2 * waited_s


def test_each_method_writes_only_its_bit_and_waits_the_specified_time() -> None:
    assert reset_trace(FLR) == [STOP, (EXPRESS + 0x08, 2, 0x8000, 0x8000), timing.FLR_COMPLETION_S]
    assert reset_trace(AF_FLR) == [STOP, (AF + 4, 1, 0x01, 0x01), timing.FLR_COMPLETION_S]
    assert reset_trace(ResetMethod.PM) == [
        (PM + 4, 2, 0x3, 0x3),
        timing.PM_SLOWEST_CHANGE_S,
        (PM + 4, 2, 0x3, 0x0),
        timing.PM_SLOWEST_CHANGE_S,
    ]
