"""Print what fails in the processes of an earlier release after an upgrade in place, one fault per line.

    python -P late_imports.py OLD_PACKAGE NEW_PACKAGE [MODULE...]

Each MODULE stands for a process that has imported it. The default is the API, each service and each command. A late
import is one in a function outside `services`. None or one of them runs before the upgrade, and all run afterwards.
Each must succeed, and must leave every module with the attributes and parameters that it uses. These are compared by
name, whatever their class.
"""

import ast
import asyncio
import importlib
import multiprocessing
import re
import sys
import tempfile
import tomllib
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import NamedTuple

from nats.js import JetStreamContext

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
MAY_IMPORT_LATE = re.compile(r"^ +from (\.|holdfast)", re.MULTILINE)
FOREIGN_NAMES = {*dir(str), *dir(asyncio.Event), *dir(JetStreamContext)}  # a name does not show whose method it is
LIBRARIES = (
    "click",
    "rich.console",
    "rich.table",
    "h11",
    "msgspec",
    "nats.micro",
    "nkeys",
    "prometheus_client",
    "structlog",
)


class Source(NamedTuple):
    defined: frozenset[str]
    used: dict[str, set[str]]  # by the name of the function that uses them; "" for code that runs without such a call


def get_name(node):
    return getattr(node, "id", None) or getattr(node, "attr", "")


def list_calls(name, parameters, required):
    """Yield the calls that a function or class accepts."""
    yield from (f"{name}({parameter}=)" for parameter in parameters)
    yield from (f"{name}() with {count} arguments" for count in range(required, len(parameters) + 1))


def list_function_calls(name, function):
    arguments = function.args
    names = [item.arg for item in (*arguments.posonlyargs, *arguments.args, *arguments.kwonlyargs)]
    names = [name for name in names if name not in {"self", "cls"}]
    optional = len(arguments.defaults) + sum(default is not None for default in arguments.kw_defaults)
    return list_calls(name, names, len(names) - optional)


def list_definitions(node):
    if isinstance(node, FUNCTIONS):
        yield node.name
        yield from list_function_calls(node.name, node)
    elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
        yield node.attr
    elif isinstance(node, ast.ClassDef | ast.Module):
        fields = [item for item in node.body if isinstance(item, ast.AnnAssign)]
        yield from (get_name(field.target) for field in fields)
        yield from (get_name(item.targets[0]) for item in node.body if isinstance(item, ast.Assign))
        if isinstance(node, ast.ClassDef):
            yield node.name
            required = sum(field.value is None for field in fields)
            yield from list_calls(node.name, [get_name(field.target) for field in fields], required)
            for item in node.body:
                if isinstance(item, FUNCTIONS) and item.name == "__init__":
                    yield from list_function_calls(node.name, item)


def list_uses(node):
    name = get_name(getattr(node, "func", node))
    if name in FOREIGN_NAMES or (name.startswith("_") and isinstance(node, ast.Call)):
        return
    if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
        yield node.attr
    elif isinstance(node, ast.Name):
        yield f"{node.id} as a variable"  # never missing, but it may name a function
    elif isinstance(node, ast.Call):
        yield from (f"{name}({keyword.arg}=)" for keyword in node.keywords)
        yield f"{name}() with {len(node.args) + len(node.keywords)} arguments"


@cache
def parse(file):
    return parse_text(file.read_bytes() if file.exists() else b"")


@cache
def parse_text(text):
    defined, used = set(), defaultdict(set)
    pending = [("", ast.parse(text))]
    while pending:
        function, node = pending.pop()
        if isinstance(node, FUNCTIONS) and not (function or node.name.startswith("__") or node.name in FOREIGN_NAMES):
            function = node.name
        defined.update(list_definitions(node))
        used[function].update(list_uses(node))
        pending += ((function, child) for child in ast.iter_child_nodes(node))
    return Source(frozenset(defined), used)


@cache
def read_late_imports(file):
    """Return the late imports of a module as statements."""
    text = file.read_text()
    statements = []
    for node in ast.walk(ast.parse(text)) if MAY_IMPORT_LATE.search(text) else ():
        if isinstance(node, FUNCTIONS):
            imports = (item for item in ast.walk(node) if isinstance(item, ast.ImportFrom))
            own = [item for item in imports if item.level or item.module.startswith("holdfast")]
            statements += ["; ".join(map(ast.unparse, own))] if own else []
    return statements


def run_in_fork(function, *arguments):
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=lambda: sender.send(function(*arguments)))
    child.start()
    sender.close()
    result = receiver.recv()
    child.join()
    return result


class Process:
    """The modules of Holdfast in this process, which it imports through a link to the installed release."""

    def __init__(self, link):
        self.link = link
        self.entry = None
        self.modules = {}  # the package directory and the file within it, by name

    def install(self, package):
        self.link.unlink(missing_ok=True)
        self.link.symlink_to(package)
        importlib.invalidate_caches()

    def run(self, importer, statement):
        try:
            exec(statement, {"__package__": importer and sys.modules[importer].__package__})  # noqa: S102
        finally:
            package = self.link.readlink()
            for name, module in tuple(sys.modules.items()):
                if name.partition(".")[0] == "holdfast" and module.__name__ not in self.modules:
                    self.modules[module.__name__] = (package, Path(module.__file__).relative_to(self.link))

    def list_late_imports(self):
        files = {name: package / file for name, (package, file) in self.modules.items() if file.parts[0] != "services"}
        if self.entry != "holdfast":  # only a user's program calls the API
            del files["holdfast"]
        return [(name, statement) for name, file in files.items() for statement in read_late_imports(file)]

    def upgrade(self, old, new, earlier_import):
        """Return the late imports that fail, and the modules that the process then has."""
        self.install(old)  # the forks share the link
        if earlier_import:
            self.run(*earlier_import)
        self.install(new)
        faults, done = [], set()
        while pending := [item for item in self.list_late_imports() if item not in done]:
            for importer, statement in pending:
                done.add((importer, statement))
                try:
                    self.run(importer, statement)
                except Exception as error:  # noqa: BLE001 - a module's code may raise anything
                    faults.append(f"{importer}: {statement}: {str(error).partition(' (/')[0]}")
        return faults, frozenset(self.modules.values())

    def upgrade_in_each_state(self, old, new, entry):
        self.entry = entry
        self.install(old)
        self.run(None, f"import {entry}")
        return [run_in_fork(self.upgrade, old, new, earlier) for earlier in (None, *self.list_late_imports())]


def list_unreachable_functions(sources):
    """Return the names of the functions that no running code of these modules mentions."""
    unreached, used = defaultdict(set), set()
    for source in sources:
        for function, names in source.used.items():
            (unreached[function] if function else used).update(names)
    while reached := [name for name in unreached if name in used or f"{name} as a variable" in used]:
        used.update(*map(unreached.pop, reached))
    return set(unreached)


@cache
def list_missing_names(modules):
    """Return each name that a module would find among its own release's modules, but does not find among these."""
    packages = {package for package, _ in modules}
    if len(packages) == 1:
        return []
    sources = {(package, file): parse(package / file) for package, file in modules}
    defined = set().union(*(source.defined for source in sources.values()))
    missing = {own: set().union(*(parse(own / file).defined for _, file in modules)) - defined for own in packages}
    unreachable = list_unreachable_functions(sources.values())
    return [
        f"{package / file} needs {name}"
        for (package, file), source in sources.items()
        for function, names in source.used.items()
        if function not in unreachable
        for name in names & missing[package]
    ]


def list_services(package):
    return [f"holdfast.services.{file.parent.name}.__main__" for file in sorted(package.glob("services/*/__main__.py"))]


def list_commands(package):
    commands = tomllib.loads((package / "services/console/data/commands.toml").read_text())["commands"].values()
    modules = sorted({path.partition(":")[0] for path, _ in commands})
    return [f"holdfast.services.console.app, holdfast.services.{module}" for module in modules]


def main(old, new, *entries):
    old, new = Path(old).absolute(), Path(new).absolute()
    entries = entries or ("holdfast", *list_services(old), *list_commands(old))
    for library in LIBRARIES:  # once, and not in each fork
        importlib.import_module(library)
    for package in (old, new):
        for file in package.glob("shared/**/*.py"):
            read_late_imports(file)
    faults = {}
    with tempfile.TemporaryDirectory() as folder:
        sys.path.insert(0, folder)
        process = Process(Path(folder, "holdfast"))
        for entry in entries:
            for failures, modules in run_in_fork(process.upgrade_in_each_state, old, new, entry):
                for fault in (*failures, *list_missing_names(modules)):
                    faults.setdefault(fault, set()).add(".".join(entry.removesuffix(".__main__").split(".")[-2:]))
    for fault, processes in sorted(faults.items()):
        sys.stdout.write(f"{fault} ({', '.join(sorted(processes))})\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
