"""Drawings for files. matplotlib is an optional extra, and slow to import: it is, when something is drawn."""

from pathlib import Path
from typing import Any, Final

from services.console.terminal import UsageError

_FORMATS: Final = frozenset({".svg", ".png"})


def check_figure(path: Path | None) -> None:
    """Refuse a file that nothing can be drawn to, before long work begins. Raises Failure."""
    if path is None:
        return
    if path.suffix not in _FORMATS:
        raise UsageError(f"--plot {path}: the file name must end in .svg or .png")
    new_figure()


def new_figure(*, width: float = 9) -> Any:
    """Return an empty figure of matplotlib, in inches. Raises Failure where that is not installed."""
    try:
        from matplotlib.figure import Figure  # noqa: PLC0415 - optional, and slow to import
    except ImportError as error:
        raise UsageError("--plot needs matplotlib: pip install 'holdfast[plot]'") from error
    return Figure(figsize=(width, 4), layout="constrained")


def save_figure(figure: Any, path: Path) -> None:
    """Write a figure to the file that the user named. Raises Failure, naming it."""
    try:
        figure.savefig(path)
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}") from error
