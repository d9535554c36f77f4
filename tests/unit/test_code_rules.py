"""Structural rules for all product code. Rules that linters can check (layers, I/O, branches) are in pyproject.toml.

Each rule yields every offender, and is also tested on a small tree that violates it.
"""

import ast
import importlib.util
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Final, NamedTuple

import pytest

# Prefixes of the modules that may import nats: the bus, and the baselines of the benchmarks.
NATS_MODULES: Final = ("holdfast.shared.runtime.bus._nats", "holdfast.services.laboratory.bench.baseline.")
# The names of fields and variables that hold a text for people, and the modules that may search such a text.
PROSE_NAMES: Final = frozenset(
    {"why", "why_not", "because", "reason", "description", "explanation", "summary", "advice"}
)
PROSE_READERS: Final = ("holdfast.shared.protocol.earlier_releases",)


class Module(NamedTuple):
    """One source file. `name` is its import name, which for an `__init__` is the name of the package."""

    name: str
    path: Path
    tree: ast.Module
    statements: tuple[ast.AST, ...]  # at any depth; a walk for each rule would take seconds

    @property
    def is_package(self) -> bool:
        return self.path.name == "__init__.py"


def read_modules(top: Path) -> tuple[Module, ...]:
    modules = []
    for path in sorted([*top.glob("services/**/*.py"), *top.glob("shared/**/*.py")]):
        parts = ("holdfast", *path.relative_to(top).with_suffix("").parts)
        name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
        tree = ast.parse(path.read_text(encoding="utf-8"))
        modules.append(Module(name, path, tree, tuple(node for node in ast.walk(tree) if isinstance(node, ast.stmt))))
    return tuple(modules)


def imports_of(module: Module) -> Iterator[str]:
    """Yield all imports of a module, including local and lazy ones, as `a.b.c` for `from a.b import c`."""
    package = module.name if module.is_package else module.name.rpartition(".")[0]
    for node in module.statements:
        if isinstance(node, ast.Import):
            yield from (item.name for item in node.names)
        elif isinstance(node, ast.ImportFrom):
            origin = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            yield from (f"{origin}.{item.name}" for item in node.names)


def with_parents(name: str) -> Iterator[str]:
    """Yield a dotted name and each of its parent packages."""
    while name:
        yield name
        name = name.rpartition(".")[0]


def import_cycles(tree: Iterable[Module]) -> Iterator[str]:
    """Yield an import cycle, if there is one. Importing a module also imports its parent packages."""
    known = {module.name: module for module in tree}
    graph = {
        module.name: {
            item
            for name in imports_of(module)
            for item in with_parents(name)
            if item in known and item not in with_parents(module.name)
        }
        for module in known.values()
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        yield " imports ".join(reversed(error.args[1]))


def nats_outside_the_bus(tree: Iterable[Module]) -> Iterator[str]:
    for module in tree:
        if not module.name.startswith(NATS_MODULES) and any(
            name.split(".")[0] == "nats" for name in imports_of(module)
        ):
            yield f"{module.name} imports nats"


def indirect_imports(tree: Iterable[Module]) -> Iterator[str]:
    """Yield imports of a name from a module that only imports it. A package's `__init__` may re-export names."""
    tree = tuple(tree)
    borrowed = {
        f"{module.name}.{name.rpartition('.')[2]}"
        for module in tree
        if not module.is_package
        for name in imports_of(module)
    }
    yield from (f"{module.name} imports {name}" for module in tree for name in imports_of(module) if name in borrowed)


def imports_outside_holdfast(tree: Iterable[Module]) -> Iterator[str]:
    """Yield imports of `services` or `shared` as top-level packages, which exist in the checkout but not in a wheel."""
    for module in tree:
        for name in imports_of(module):
            if name.partition(".")[0] in {"services", "shared"}:
                yield f"{module.name} imports {name}"


def relative_imports_in_main(tree: Iterable[Module]) -> Iterator[str]:
    """Yield relative imports in a `__main__`. Under `python -m services.X` they would load its package twice."""
    for module in tree:
        if module.path.name == "__main__.py":
            for node in module.statements:
                if isinstance(node, ast.ImportFrom) and node.level:
                    yield f"{module.name}: line {node.lineno}"


def holds_prose(node: ast.AST) -> bool:
    return any(getattr(item, "attr", getattr(item, "id", "")) in PROSE_NAMES for item in ast.walk(node))


def is_text(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def depends_on_wording(node: ast.AST) -> bool:
    match node:
        case ast.Compare(left=left, ops=[ast.In() | ast.NotIn()], comparators=[right]):
            return is_text(left) and holds_prose(right)
        case ast.Compare(left=left, ops=[ast.Eq() | ast.NotEq()], comparators=[right]):
            return is_text(right) and " " in right.value and holds_prose(left)
        case ast.Call(func=ast.Attribute(attr="startswith" | "endswith", value=text)):
            return holds_prose(text)
    return False


def conditions_on_wording(tree: Iterable[Module]) -> Iterator[str]:
    """Yield conditions on the words of a message. Any message may be reworded, so a decision needs a typed field."""
    for module in tree:
        if module.name not in PROSE_READERS:
            yield from (
                f"{module.name}: line {node.lineno}" for node in ast.walk(module.tree) if depends_on_wording(node)
            )


def undocumented_packages(tree: Iterable[Module]) -> Iterator[str]:
    """Yield packages whose `__init__` has no docstring."""
    tree = tuple(tree)
    documented = {module.path.parent for module in tree if module.is_package and ast.get_docstring(module.tree)}
    yield from (str(package) for package in sorted({module.path.parent for module in tree} - documented))


Rule = Callable[[Iterable[Module]], Iterator[str]]

# For each rule, a tree that violates it and the offender that the rule must report.
RULES: Final[dict[Rule, tuple[dict[str, str], str]]] = {
    import_cycles: (
        {
            "services/a.py": "lazy from .package import b\n",
            "services/package/__init__.py": "",
            "services/package/b.py": "def late():\n    import holdfast.services.a\n",
        },
        "holdfast.services.a imports holdfast.services.package.b imports holdfast.services.a",
    ),
    nats_outside_the_bus: (
        {
            "shared/runtime/bus/_nats_client.py": "import nats.errors",
            "shared/runtime/bus/_bus.py": "from nats.aio import client",
        },
        "holdfast.shared.runtime.bus._bus imports nats",
    ),
    indirect_imports: (
        {"shared/a.py": "from holdfast.shared.b import Path", "shared/b.py": "from pathlib import Path"},
        "holdfast.shared.a imports holdfast.shared.b.Path",
    ),
    imports_outside_holdfast: (
        {"services/a.py": "import holdfast.shared.b\nimport shared.b"},
        "holdfast.services.a imports shared.b",
    ),
    relative_imports_in_main: (
        {"services/a/__main__.py": "import os\nfrom . import b", "services/a/b.py": "from . import c"},
        "holdfast.services.a.__main__: line 2",
    ),
    conditions_on_wording: (
        {"shared/a.py": "a = event.reason == 'spurious'\nb = 'by request' in event.why"},
        "holdfast.shared.a: line 2",
    ),
    undocumented_packages: (
        {"shared/__init__.py": '"""Documented."""', "shared/package/__init__.py": "import os"},
        "shared/package",
    ),
}


@cache
def product_modules() -> tuple[Module, ...]:
    modules = read_modules(Path(__file__).parents[2])
    assert {"holdfast.services.fabric", "holdfast.shared.pcie"} <= {module.name for module in modules}
    return modules


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_product_code_has_no(rule: Rule) -> None:
    offenders = list(rule(product_modules()))
    assert not offenders, "\n".join(offenders)


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_an_offender_is_named(rule: Rule, tmp_path: Path) -> None:
    files, offender = RULES[rule]
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    (named,) = rule(read_modules(tmp_path))
    assert named.removeprefix(f"{tmp_path}/") == offender
