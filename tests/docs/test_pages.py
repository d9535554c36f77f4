"""The documentation refers only to files, functions and headings that exist, and matches the code."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from holdfast.services.console.app import COMMANDS
from holdfast.services.machine.topology.loader import load_topology
from holdfast.shared.runtime._settings import _unknown_variable_problems
from tests.docs.blocks import PAGES, ROOT, page_id
from tests.docs.generated import regenerate

from .links import is_broken_link

_WALKTHROUGH_ROW: Final = re.compile(r"\| `([\w/.]+\.py)` \| ((?:`\w+`(?:, )?)+) \|$", re.MULTILINE)
_PATH: Final = re.compile(r"`((?:shared|services|deploy|tests)/[\w/.-]+)`")
_GENERATED: Final = ("deploy/keys", "deploy/.env")
_LINK: Final = re.compile(r"\]\((?!https?:)([^)#]*)(?:#([\w-]+))?\)")
_REFERENCE: Final = re.compile(r"\b((?:docs|contributing)/[\w/-]+\.md)(?:#([\w-]+))?")
_OLD_RELEASE: Final = re.compile(r"(?<![\w.])0\.[1-9]\.\d+\b(?!\.\d)")  # before 0.10.0, and no part of an IP address

every_page = pytest.mark.parametrize("page", PAGES, ids=page_id)


def defined_names(path: Path) -> set[str]:
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    return {node.name for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, kinds)}


def test_every_function_in_the_walkthrough_is_in_its_file() -> None:
    rows = _WALKTHROUGH_ROW.findall((ROOT / "contributing" / "code.md").read_text())
    assert len(rows) > 15, "the walk is a table"
    wrong = [
        f"{path}: {name}"
        for path, names in rows
        for name in re.findall(r"`(\w+)`", names)
        if not (ROOT / path).exists() or name not in defined_names(ROOT / path)
    ]
    assert not wrong


@every_page
def test_every_path_and_link_exists(page: Path) -> None:
    text = page.read_text()
    assert not [path for path in _PATH.findall(text) if not (ROOT / path).exists() and path not in _GENERATED]
    links = [(page.parent / file if file else page, heading) for file, heading in _LINK.findall(text)]
    assert not [link for link in links if is_broken_link(*link)]


@every_page
def test_every_file_target_and_setting_that_is_named_exists(page: Path) -> None:
    text, makefile = page.read_text(), (ROOT / "Makefile").read_text()
    assert not [
        file
        for file in re.findall(r" ((?:deploy|tests|services)/[\w./-]+\.[a-z]+)", text)
        if not (ROOT / file).exists()
    ]
    assert not [item for item in re.findall(r"[`$] ?make ([\w-]+)", text) if f"\n{item}:" not in makefile]
    assert not _unknown_variable_problems(dict.fromkeys(re.findall(r"HOLDFAST_(?!TEST_)[A-Z_]+[A-Z]\b", text), ""))


def test_every_page_is_in_a_table_of_contents() -> None:
    contents = (ROOT / "README.md", ROOT / "docs" / "README.md", ROOT / "CONTRIBUTING.md")
    linked = {(page.parent / file).resolve() for page in contents for file, _ in _LINK.findall(page.read_text())}
    assert not [page_id(page) for page in PAGES if page.resolve() not in linked]


def test_only_the_changelog_names_an_old_release() -> None:
    """The manual describes the current product. An upgrade step for an old release belongs in the changelog."""
    assert {page_id(page) for page in PAGES if _OLD_RELEASE.search(page.read_text())} == {"CHANGELOG.md"}


def test_every_alert_links_to_its_own_runbook() -> None:
    text, page = (ROOT / "deploy/observability/alerts.yml").read_text(), ROOT / "docs/alerts.md"
    rules = re.findall(r"- alert: (\w+)\n(.*?)(?:\n\n|\Z)", text, re.DOTALL)
    for name, rule in rules:
        if alias := re.search(r"annotations: \*(\w+)", rule):
            (rule,) = (other for _, other in rules if f"annotations: &{alias[1]}" in other)  # noqa: PLW2901
        assert f"runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#{name.lower()}\n" in f"{rule}\n"
        assert not is_broken_link(page, name.lower())
    runbooks = re.findall(r"^## (Holdfast\w+)\n\n.+\n(?:.+\n)*\n1\. ", page.read_text(), re.MULTILINE)
    assert sorted(runbooks) == sorted({name for name, _ in rules})


def test_the_example_of_a_topology_file_loads(tmp_path: Path) -> None:
    (example,) = re.findall(r"```toml\n(.*?)```", (ROOT / "docs/reference/topology.md").read_text(), re.DOTALL)
    (tmp_path / "example.toml").write_text(example)
    assert len(load_topology(tmp_path / "example.toml").functions) == 2


def test_every_command_is_in_the_page_of_commands() -> None:
    page = (ROOT / "docs" / "reference" / "commands.md").read_text()
    named = {
        word
        for quoted in re.findall(r"`([^`\n]+)`|^\$ holdfast (.*)$", page, re.MULTILINE)
        for word in " ".join(quoted).split()
    }
    assert not {name.partition(" ")[0] for name in COMMANDS} - named


def references() -> Iterator[tuple[str, str]]:
    for package in ("services", "shared", "tests"):
        for path in (ROOT / package).rglob("*.py"):
            yield from _REFERENCE.findall(path.read_text())


def test_doc_references_in_the_code_exist() -> None:
    """The code contains references such as `docs/design/leases.md#storms`."""
    targets = set(references())
    assert targets
    assert not [item for item in targets if is_broken_link(ROOT / item[0], item[1])]


@every_page
def test_generated_tables_are_up_to_date(page: Path) -> None:
    text = page.read_text()
    assert regenerate(text) == text, "write it anew: python -m tests.docs.generated"
