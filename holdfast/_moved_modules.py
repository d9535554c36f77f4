"""Keep the module names of earlier releases working: for `python -m`, and for the pickles of the Python API."""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Final

_PREFIX: Final = "holdfast.shared."
_NEW_NAMES: Final = {
    "evaluator": "health_rules",
    "remedies": "health.remedies",
    "settings_file": "settings.settings_file",
    "target": "settings.target",
}


def _find_new_name(name: str) -> str | None:
    top, dot, rest = name.removeprefix(_PREFIX).partition(".")
    if not name.startswith(_PREFIX) or top not in _NEW_NAMES:
        return None
    return f"{_PREFIX}{_NEW_NAMES[top]}{dot}{rest}"


class MovedModuleFinder:
    """An entry of `sys.meta_path` that makes an old name refer to the very module that has the new one."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Return None for a module that has not moved."""
        new_name = _find_new_name(name)
        if new_name is None:
            return None
        return ModuleSpec(name, _AliasLoader(new_name))  # type: ignore[arg-type]  # importlib.abc is slow to import


class _AliasLoader:
    def __init__(self, new_name: str) -> None:
        self._new_name = new_name

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let importlib create a placeholder."""

    def exec_module(self, placeholder: ModuleType) -> None:
        """Replace the placeholder. An import returns the entry that `sys.modules` has afterwards."""
        sys.modules[placeholder.__name__] = importlib.import_module(self._new_name)

    def get_code(self, _name: str) -> CodeType:
        """Return the code that `python -m` runs."""
        return compile(f"import runpy; runpy.run_module({self._new_name!r}, run_name='__main__')", __file__, "exec")
