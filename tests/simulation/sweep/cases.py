"""The operations and the disturbances of the sweep, and the plan for each combination and step."""

from functools import cache
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.plan import (
    Enumeration,
    EnumerationCause,
    HardwareInjection,
    KernelConfig,
    OperatorRequest,
    ServiceFault,
    SimulationPlan,
)
from holdfast.services.laboratory.simulation.host import SERVICES_BY_KERNEL_MODE, SIMULATED_SERVICES
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import HoldDriverPolicy, Inject, Injection, ResetMethod

ROOT, SWITCH, PORT, CARD = map(Address.parse, ("0000:00:01.0", "0000:01:00.0", "0000:02:00.0", "0000:03:00.0"))
_START_S = 0.1
_OUTAGE_S = 20.0  # longer than the heartbeat timeout and the grace period

_KEEPS_DRIVER = {"name": "nvme"}
_IS_UNBOUND = {"name": "igb"}
_NO_CALLBACKS = {"name": "old", "callbacks": False}


def _inject(what, target, at=0.0, **fields):
    return HardwareInjection(at=at, inject=Inject(what=what, target=target, **fields))


def _ask(operation, target, **fields):
    return OperatorRequest(at=0.0, operation=operation, target=target, **fields)


_DPC = _inject(Injection.DPC, PORT, reason="uncorrectable")
_FATAL = _inject(Injection.ERROR, CARD, names=("MalfTLP",))
_NONFATAL = _inject(Injection.ERROR, CARD, names=("CmpltTO",))
_BUS = _ask("reset", CARD, method=ResetMethod.BUS)
_FLR = _ask("reset", CARD, method=ResetMethod.FLR)
_POWER_OFF = _ask("power_off", PORT)
_ON_KERNEL = {
    "bus": (_BUS, _IS_UNBOUND),
    "flr": (_FLR, _IS_UNBOUND),
    "kernel": (_ask("reset", CARD, method=ResetMethod.KERNEL), _KEEPS_DRIVER),
    "hold-unbind": (_ask("hold", PORT, for_s=0.4, drivers=HoldDriverPolicy.UNBIND, drops_link=True), _IS_UNBOUND),
    "hold-keep": (_ask("hold", PORT, for_s=0.4, drivers=HoldDriverPolicy.KEEP, drops_link=True), _KEEPS_DRIVER),
    "dpc": (_DPC, _KEEPS_DRIVER),
}
OPERATIONS = {  # each with the card's driver
    Mode.OWN: {
        "dpc": (_DPC, _KEEPS_DRIVER),
        "fatal": (_FATAL, _NO_CALLBACKS),
        "nonfatal": (_NONFATAL, _KEEPS_DRIVER),
        "bus": (_BUS, _KEEPS_DRIVER),
        "flr": (_FLR, _KEEPS_DRIVER),
        "hold": (_ask("hold", PORT, for_s=0.4), _KEEPS_DRIVER),
        "power-off": (_POWER_OFF, _KEEPS_DRIVER),
    },
    Mode.GUARD: _ON_KERNEL,
    Mode.PROTECT: _ON_KERNEL | {"second-stage": (_DPC, _NO_CALLBACKS), "power-off": (_POWER_OFF, _IS_UNBOUND)},
}


def list_disturbances(mode, acting_service):
    """Return the actions of each disturbance. `acting_service` is at the step, and stalls during an enumeration."""
    drivers = None if mode is Mode.OWN else HoldDriverPolicy.UNBIND
    disturbances = {
        "pull": (_inject(Injection.REMOVE, PORT),),
        "swap": (_inject(Injection.SWAP, PORT, card={"0": {"serial": 2}}),),
        "containment": (_DPC,),
        "nonfatal error": (_NONFATAL,),
        "other reset": (_ask("reset", SWITCH, method=ResetMethod.BUS),),
        "other hold": (_ask("hold", ROOT, for_s=0.4, drivers=drivers),),
    }
    for service, frozen in product(SERVICES_BY_KERNEL_MODE.get(mode, SIMULATED_SERVICES), (False, True)):
        fault = ServiceFault(at=0.0, service=service, frozen=frozen, for_s=_OUTAGE_S if frozen else 0.5)
        disturbances[f"{'stall' if frozen else 'crash'} of {service}"] = (fault,)
    disturbances["outage of coordinator"] = (ServiceFault(at=0.0, service="coordinator", for_s=_OUTAGE_S),)
    if mode is not Mode.OWN:
        disturbances["script"] = (Enumeration(at=0.0, port=PORT, for_s=0.2),)
        for cause in EnumerationCause:
            stall_s = {EnumerationCause.LINK_ABOVE: 1.0, EnumerationCause.SLOW: 0.1}.get(cause, 0.3)
            stall = ServiceFault(at=0.0, service=acting_service, frozen=True, for_s=stall_s)
            disturbances[str(cause)] = (Enumeration(at=0.0, port=PORT, cause=cause), stall)
    return disturbances


def make_undisturbed_plan(mode, operation):
    action, driver = OPERATIONS[mode][operation]
    port = {"vendor": 0x8086, "device": 0x6F04, "dpc": True}
    slot = {"number": 2} | ({"power_controller": True} if operation == "power-off" else {})
    topology = (
        port | {"address": str(ROOT), "kind": "root_port", "bus": [1, 3], "slot": {"number": 1}},
        {"address": str(SWITCH), "kind": "upstream_port", "vendor": 0x10B5, "device": 0x9765, "serial": 1,
         "bus": [2, 3]},
        port | {"address": str(PORT), "kind": "downstream_port", "bus": [3, 3], "slot": slot},
        {"address": str(CARD), "kind": "endpoint", "vendor": 0x8086, "device": 0x1521, "class": 0x020000,
         "serial": 0x1234, "bars": [0x4000], "flr": True, "ready_s": 0.01, "driver": driver},
    )  # fmt: skip
    if operation == "fatal":  # DPC would contain the error
        topology = tuple(table | {"dpc": False} if "dpc" in table else table for table in topology)
    host = {} if mode is Mode.OWN else {str(mode): KernelConfig()}
    return SimulationPlan(seed=0, topology=topology, actions=(replace(action, at=_START_S),), **host)


class Case(NamedTuple):
    """One run of the sweep. `service` is at the step with this number."""

    mode: Mode
    operation: str
    disturbance: str
    step: int
    service: str
    step_name: str

    def __str__(self):
        return f"{self.mode} {self.operation}, {self.disturbance} at step {self.step} ({self.step_name})"

    def make_plan(self):
        plan = make_undisturbed_plan(self.mode, self.operation)
        added = list_disturbances(self.mode, self.service)[self.disturbance]
        return replace(plan, actions=(*plan.actions, *(replace(action, step=self.step) for action in added)))


@cache
def list_cases(mode, operation):
    """Run the operation undisturbed, and return a case for each of its steps and each disturbance."""
    outcome = run_plan(make_undisturbed_plan(mode, operation))
    assert not outcome.violations, (mode, operation, outcome.violations)
    return tuple(
        Case(mode, operation, disturbance, number, service, name)
        for number, (service, name) in enumerate(outcome.steps, 1)
        for disturbance in list_disturbances(mode, service)
        if not name.startswith("ledger.facts_published")  # bookkeeping, which no other step depends on
    )


@cache
def list_all_cases():
    return [case for mode in OPERATIONS for operation in OPERATIONS[mode] for case in list_cases(mode, operation)]


def run_case(case):
    """Return the violations."""
    return run_plan(case.make_plan()).violations
