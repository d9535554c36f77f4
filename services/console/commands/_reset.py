"""`reset`: ask for it, show its steps, say what became of every function; or only say what it would hit."""

from typing import Annotated

import msgspec
import typer

from services.console.outcome import show, shown_steps
from services.console.session import BusTarget, Session, ask, with_target
from services.console.terminal import (
    Despite,
    ExitCode,
    Failure,
    Json,
    Wait,
    Yes,
    confirm,
    print_json,
    print_table,
    tell,
)
from shared.client import HostClient, device_of, literal, refusal
from shared.pcie import Address, Topology
from shared.protocol import Reason, Refused
from shared.protocol.records import Device
from shared.protocol.requests import Plan, Planned, ResetMethod


class ResetHit(msgspec.Struct, frozen=True):
    """One function that a reset would hit. `beyond`: it is on another device than the one named."""

    function: str
    driver: str | None
    device: str
    beyond: bool


class ResetPlan(msgspec.Struct, frozen=True):
    """What a reset would do, as `--dry-run --json` prints it. `refused` says why it would not be done as asked."""

    function: str
    method: ResetMethod | None = None
    port: str | None = None
    hits: tuple[ResetHit, ...] = ()
    masked: tuple[str, ...] = ()
    refused: str | None = None


@with_target
def reset(
    target: BusTarget,
    function: Annotated[
        str,
        typer.Argument(
            metavar="DEVICE", help="The function to reset: 3b:00.0, slot:4, a serial number, eth2 or nvme3n1."
        ),
    ],
    method: Annotated[
        ResetMethod | None,
        typer.Option(case_sensitive=False, help="Reset method. Default: the first one that the device supports."),
    ] = None,
    domain: Annotated[
        bool,
        typer.Option("--subtree", "--domain", help="Allow a reset that also affects other devices below the port."),
    ] = False,
    despite: Despite = None,
    wait: Wait = 0.0,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List the affected functions and drivers; do not reset.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Reset a device without hotplug removing it.

    Holdfast takes a lease, masks hotplug, resets the function, verifies its identity and unmasks hotplug. It prints the
    outcome for each affected function.
    """
    if not dry_run:
        confirm(f"Reset {function}?", yes=yes)

    async def run(session: HostClient) -> ExitCode:
        if dry_run:
            named, topology = await session.resolve(function)
            address = device_of(named, topology) if literal(function) is None else named  # a slot stands for its device
            question = Plan(function=address, method=method, domain=domain)
            return await _plan(session, question, topology, as_json=as_json)
        steps = shown_steps(session, quiet=as_json)
        outcome = await session.reset(
            function, method=method, domain=domain, despite=despite or (), wait_s=wait, steps=steps
        )
        show(outcome, as_json=as_json)
        return outcome.exit_code

    ask(target, run)


async def _plan(session: Session, question: Plan, topology: Topology, *, as_json: bool) -> ExitCode:
    """Show what would be hit, and what is refused. Raises Failure with the code of the refusal, if there is one."""
    answer, refused = await _planned(session, question)
    failure = None if refused is None else refusal(refused, f"reset {question.function}")
    why = None if failure is None else str(failure)
    plan = describe_plan(question.function, answer, why, topology, await session.devices())
    if as_json:
        print_json(plan)
    elif plan.method is not None:
        _print(plan, "yes" if question.domain else "yes (needs --subtree)")
    if failure is not None:
        raise Failure(failure.code, f"{failure}; nothing was changed")
    return ExitCode.OK


async def _planned(session: Session, question: Plan) -> tuple[Planned | None, Refused | None]:
    """Ask for the plan. Where it is refused because it reaches too far, ask also how far it would reach."""
    answer = await session.request("plan", question, what=f"reset {question.function}")
    if isinstance(answer, Planned):
        return answer, None
    if answer.reason is not Reason.POLICY or question.domain:
        return None, answer
    wider = await session.request("plan", msgspec.structs.replace(question, domain=True))
    return (wider if isinstance(wider, Planned) else None), answer


def describe_plan(
    function: Address, planned: Planned | None, refused: str | None, topology: Topology, devices: dict[Address, Device]
) -> ResetPlan:
    """Put functions, drivers and identities together. Pure."""
    if planned is None:
        return ResetPlan(str(function), refused=refused)

    def hit(address: Address) -> ResetHit:
        device, found = devices.get(address), topology.find(address)
        identity = "-" if found is None else str(found.identity)
        return ResetHit(str(address), None if device is None else device.driver, identity, address in planned.beyond)

    return ResetPlan(
        function=str(function),
        method=planned.method,
        port=str(planned.port),
        hits=tuple(map(hit, planned.hits)),
        masked=tuple(map(str, planned.masked)),
        refused=refused,
    )


def _print(plan: ResetPlan, beyond: str) -> None:
    """Show a plan; `beyond` is what is said of a function on another device than the one named."""
    assert plan.method is not None
    where = "" if plan.port == plan.function else f" at {plan.port}"
    tell(f"reset of {plan.function} by {plan.method.value.replace('_', ' ').upper()}{where} (dry run)")
    rows = [(hit.function, hit.driver, hit.device, beyond if hit.beyond else None) for hit in plan.hits]
    print_table(("FUNCTION", "DRIVER", "DEVICE", "OTHER DEVICE"), rows, empty="no function would be affected")
    tell(f"hotplug would be masked on {', '.join(plan.masked)}" if plan.masked else "hotplug would not be masked")
