"""Word the decisions of the gate: each refusal names the risks, and how to avoid or override them. No I/O."""

import shlex
from collections.abc import Sequence

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.fabric import Use, UseKind, is_printable, join_stop_commands

from .gate import GatedOperation, Risk, RiskKind, Ruling, find_ruling


def make_gate_refusal(operation: GatedOperation, port: Address, risks: Sequence[Risk]) -> Refused:
    """Return the refusal for these risks, so that one further attempt can deal with all of them."""
    if only_copy := next((risk for risk in risks if risk.kind is RiskKind.ONLY_COPY), None):
        return make_refusal(
            Reason.IN_USE,
            f"in use below {port}: {only_copy.description}. Holdfast runs from that file system, which has no "
            "other copy, so it could not bind the driver again or unmask the slot. No override allows that. An NVMe "
            "drive can keep its driver in `reset --method kernel`. Activate new firmware with a reboot. For anything "
            "else, boot from another disk first",
        )
    uses = [risk for risk in risks if risk.use is not None]
    parts = [_describe_uses(operation, port, uses)] if uses else []
    other_kinds = dict.fromkeys(risk.kind for risk in risks if risk.use is None)
    parts += (_describe_other_risks(operation, [risk for risk in risks if risk.kind is kind]) for kind in other_kinds)
    # An escalation skips a step that is refused by policy, and stops at a use.
    is_in_use = uses or any(risk.kind is RiskKind.PEERS for risk in risks)
    return make_refusal(Reason.IN_USE if is_in_use else Reason.POLICY, ". Also, ".join(parts))


def describe_system_risk(overridden: Sequence[Use]) -> tuple[str, ...]:
    """Return a warning if the user has overridden a use of a drive from which the system runs."""
    if system := _describe_system_use(overridden):
        return (f"{system}. If it is reset, the host can freeze, and lose that drive or its root file system",)
    return ()


def _describe_other_risks(operation: GatedOperation, risks: Sequence[Risk]) -> str:
    """Describe risks of one kind that are no uses."""
    first = risks[0]
    sentences = ["; ".join(dict.fromkeys(risk.description for risk in risks))]
    if first.advice:
        sentences.append(first.advice)
    if find_ruling(operation, first) is Ruling.UNLESS_KIND:
        sentences.append(f"To accept the risk, add --override {first.kind}")
    return ". ".join(sentences)


def _describe_uses(operation: GatedOperation, port: Address, risks: Sequence[Risk]) -> str:
    named = "; ".join(risk.description for risk in risks)
    users = [risk.use for risk in risks if risk.use is not None and risk.kind is not RiskKind.BOUND_DRIVER]
    action = "Switching it off" if operation is GatedOperation.POWER_OFF else "A reset"
    if any(find_ruling(operation, risk) is Ruling.REFUSE for risk in risks):
        advice = _advise_stopping(users, "Stop using it first")
    elif system := _describe_system_use(users):
        stop = _advise_stopping(users, "Take it out of its array or bond first, if that can spare it")
        advice = f"{action} can stop the host, because {system}. {stop}"
        if operation is not GatedOperation.POWER_OFF:
            advice += ", or activate new firmware with a reboot"
    else:
        advice = _advise_stopping_or_overriding(users, action, has_bound_driver=len(users) < len(risks))
    return f"in use below {port}: {named}. {advice}"


def _describe_system_use(uses: Sequence[Use]) -> str:
    """Return a clause about the functions from which the system runs, or may run; empty if there are none."""
    certain = dict.fromkeys(str(use.function) for use in uses if use.is_system is True)
    if certain:
        return f"the system runs from {', '.join(certain)}"
    possible = dict.fromkeys(str(use.function) for use in uses if use.is_system is None)
    if possible:
        return f"`/` may depend on {', '.join(possible)} (the kernel does not show that)"
    return ""


def _advise_stopping(users: Sequence[Use], without_command: str) -> str:
    """Return the advice on how to end these uses, or `without_command` if no command ends them all."""
    command = join_stop_commands(users)
    if not command:
        return without_command
    use_by_command = {use.stop_command: use for use in users}
    stopped_first = list(use_by_command.values())[-1]  # `join_stop_commands` reverses the order
    action = "Take it out of its array first" if stopped_first.is_array_member else "Stop using it first"
    advice = f"{action} with `{command}`"
    if any(use.is_array_member for use in users):
        advice += " (afterwards, add the member again)"
    return advice


def _advise_stopping_or_overriding(users: Sequence[Use], action: str, *, has_bound_driver: bool) -> str:
    advice = _advise_stopping(users, "Stop using it first")
    # An override of the array's mount would also unlock its last good member.
    overridable = [use for use in users if not use.is_array_member]
    if overridable and all(use.kind is UseKind.SETTINGS for use in overridable):
        advice = "An unbind of the driver discards that. Undo it first"
    elif overridable:
        advice = f"{action} can cause I/O errors or data loss there. {advice}"
    options = []
    if has_bound_driver:
        options.append("--drivers unbind|keep")
    names = dict.fromkeys(use.name if is_printable(use.name) else use.kind for use in overridable)
    options.extend(f"--override {shlex.quote(name)}" for name in names)
    if options:
        advice += f", or override with {' '.join(options)}"
    return advice
