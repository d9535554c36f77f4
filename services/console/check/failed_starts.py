"""Rate a function that its driver has failed to start, by its class and by the driver that is bound to it now."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from holdfast.shared.evaluator.findings import FindingSeverity
from holdfast.shared.evaluator.image import HostDump
from holdfast.shared.evaluator.views import FunctionViews
from holdfast.shared.linux import HostUnreadableError, link_target_name, parse_address_or_none
from holdfast.shared.pcie import Identity

if TYPE_CHECKING:
    from holdfast.shared.diagnosis import FailedProbe


class Binding(msgspec.Struct, frozen=True):
    """The present state of a function. `is_known`: the source shows drivers, which a dump without `-k` does not."""

    is_essential: bool = False
    driver: str | None = None
    is_known: bool = False


def read_binding(name: str, dump: HostDump, views: FunctionViews, tree: Path | None) -> Binding:
    """Return the state of a function without waking it. A VF is not read, so it is never essential."""
    if (address := parse_address_or_none(name)) is not None and address in views:
        is_known = tree is not None or any(image.driver for image in dump.images)
        return Binding(views[address].function.identity.is_essential, views[address].image.driver, is_known)
    if tree is None or name not in dump.functions:
        return Binding()
    is_essential = False
    with contextlib.suppress(OSError, ValueError):
        vendor, device, class_code = (
            int((tree / name / file).read_text(), 16) for file in ("vendor", "device", "class")
        )
        identity = Identity(vendor, device, class_code, revision=0, subsystem=0)
        is_essential = identity.is_essential and not (tree / name / "physfn").is_symlink()
    try:
        return Binding(is_essential, link_target_name(tree / name / "driver"), is_known=True)
    except HostUnreadableError:
        return Binding(is_essential)


def rate_failed_probe(probe: FailedProbe, binding: Binding) -> FindingSeverity | None:
    """Return the severity of a probe that ended with an error; None if that is no reason for an alarm."""
    from holdfast.shared.diagnosis import Certainty  # noqa: PLC0415 - slow, and not needed without a log

    if binding.driver is not None or not binding.is_essential:
        return None
    if binding.is_known or probe.certainty is Certainty.CERTAIN:
        return FindingSeverity.ERROR
    return FindingSeverity.WARNING if probe.certainty is Certainty.LIKELY else None


def describe_failed_probe(probe: FailedProbe, binding: Binding) -> str:
    """Return the text of the finding."""
    state = "no driver is bound" if binding.is_known else "the dump does not show whether a driver is bound"
    return f'the probe of {probe.driver} ended with an error ("{probe.message}"); {state}'
