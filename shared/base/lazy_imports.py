"""Finish lazy imports, for a process that must not read a module's file later."""

import contextlib
import sys
import types
from collections.abc import Callable


def finish_lazy_imports(is_included: Callable[[str], bool]) -> None:
    """Import what the loaded modules have put off, as pathlib does with glob. `is_included` selects modules by name."""
    finished: set[str] = set()
    while names := sys.modules.keys() - finished:
        finished |= names
        for module in filter(None, map(sys.modules.get, filter(is_included, names))):
            for name in [name for name, value in vars(module).items() if isinstance(value, types.LazyImportType)]:
                with contextlib.suppress(ImportError):  # Python was built without it
                    getattr(module, name)
