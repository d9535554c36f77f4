"""Check that the installed libraries satisfy this release's requirements.

When another program's installation replaces one of them, pip warns but installs it anyway. The resulting errors look
like faults of NATS or of the hardware.
"""

import re
from importlib import metadata

from packaging.requirements import Requirement

from holdfast.shared.base.version import __version__


def describe_unmet_requirements() -> str | None:
    """Return a message that lists the missing or mismatched libraries and the fix, or None if there are none."""
    try:
        requirements = [Requirement(line) for line in _read_field("holdfast", "Requires-Dist")]
    except metadata.PackageNotFoundError:  # running from a checkout
        return None
    # Skip the extras, because nothing records which of them were installed.
    applicable = (
        requirement
        for requirement in requirements
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""})
    )
    unmet = {
        f"{requirement.name}{requirement.specifier}": problem
        for requirement in applicable
        if (problem := _describe_mismatch(requirement)) is not None
    }
    if not unmet:
        return None
    details = ", ".join(f"{name} ({problem})" for name, problem in unmet.items())
    specifiers = " ".join(f"'{name}'" for name in unmet)
    return f"Holdfast {__version__} needs {details}; run: pip install {specifiers}"


def _read_field(library: str, field: str) -> list[str]:
    """Return the values of a field of an installed library's metadata. Raises PackageNotFoundError.

    `metadata.version` parses each file as an email, twice. For all libraries, that takes a tenth of a service's start.
    """
    for distribution in metadata.distributions(name=library):
        text = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or ""
        if values := re.findall(rf"(?m)^{field}: *(.+)$", text.partition("\n\n")[0]):
            return values
    raise metadata.PackageNotFoundError(library)


def _describe_mismatch(requirement: Requirement) -> str | None:
    """Describe how the installed version fails a requirement, or return None if it satisfies it."""
    try:
        version = _read_field(requirement.name, "Version")[0]
    except metadata.PackageNotFoundError:
        return "not installed"
    return None if requirement.specifier.contains(version, prereleases=True) else f"{version} is installed"
