"""Whether the libraries that are installed are those that this release was made for.

pip warns where another program's installation replaces one of them, and installs it all the same. What follows looks like
a fault of the bus or of the hardware.
"""

from importlib import metadata

from packaging.requirements import Requirement

from shared.version import __version__


def unmet_requirements() -> str | None:
    """Say which libraries are missing or of another version, and how to get them; None where all is well."""
    try:
        wanted = [Requirement(line) for line in metadata.requires("holdfast") or ()]
    except metadata.PackageNotFoundError:  # run from its sources
        return None
    # An extra's libraries are wanted where its name is given, which nobody has noted.
    here = (wish for wish in wanted if wish.marker is None or wish.marker.evaluate({"extra": ""}))
    unmet = {f"{wish.name}{wish.specifier}": found for wish in here if (found := _found(wish)) is not None}
    if not unmet:
        return None
    told = ", ".join(f"{name} ({found})" for name, found in unmet.items())
    wishes = " ".join(f"'{name}'" for name in unmet)
    return f"Holdfast {__version__} needs {told}; run: pip install {wishes}"


def _found(wanted: Requirement) -> str | None:
    """Say what is there instead of what is wanted; None where it is that."""
    try:
        version = metadata.version(wanted.name)
    except metadata.PackageNotFoundError:
        return "not installed"
    return None if wanted.specifier.contains(version, prereleases=True) else f"{version} is installed"
