"""Decision tables: the one notation in which the project writes down a judgement on several conditions.

A view is a frozen struct, one field per condition (a bool or an enum). A table has a row per case:

    Row("H2", "0  1  -  same", Verdict.DEFER, "contained or in reset")

A cell stands for the field at its place: `1` or `0` for a bool, the value of an enum's member (`same|other` for either),
`-` where it does not matter. Exactly one row fits every input: `judge` asserts it for the one at hand, and a test walks
`inputs` for all the others. So a gap or an overlap cannot hide, as it does in nested ifs.
"""

from collections.abc import Iterator
from enum import Enum
from itertools import product
from typing import Any, Generic, TypeVar, get_type_hints

import msgspec

V = TypeVar("V")
S = TypeVar("S", bound=msgspec.Struct)
_ANY = "-"


class Row(msgspec.Struct, Generic[V], frozen=True):
    """One case: its name, its cells, what follows, and why."""

    name: str
    cells: str
    verdict: V
    because: str = ""


class Table(Generic[S, V]):
    """The rows over one kind of view. Raises ValueError for a row with a wrong number of cells, or an unknown value."""

    def __init__(self, view: type[S], *rows: Row[V]) -> None:
        self.rows = rows
        self._view = view
        self._judged: dict[S, Row[V]] = {}  # of all inputs, few are ever met
        hints = get_type_hints(view)
        self._columns = {field: _values(hints[field]) for field in view.__struct_fields__}
        self._allowed = {row.name: self._parsed(row) for row in rows}
        if len(self._allowed) != len(rows):
            raise ValueError(f"two rows over {view.__name__} have the same name")

    def judge(self, view: S) -> Row[V]:
        """Return the one row that fits."""
        if view not in self._judged:
            found = self.fitting(view)
            assert len(found) == 1, f"{view} is judged by {[row.name for row in found]}"
            self._judged[view] = found[0]
        return self._judged[view]

    def fitting(self, view: S) -> tuple[Row[V], ...]:
        """Return every row that fits: exactly one, unless the table is wrong."""
        held = tuple(getattr(view, field) for field in self._columns)
        return tuple(
            row
            for row in self.rows
            if all(value in cell for value, cell in zip(held, self._allowed[row.name], strict=True))
        )

    def inputs(self) -> Iterator[S]:
        """Return every view there is, for a test that walks them."""
        return (
            self._view(**dict(zip(self._columns, values, strict=True))) for values in product(*self._columns.values())
        )

    def _parsed(self, row: Row[V]) -> tuple[frozenset[Any], ...]:
        cells = row.cells.split()
        if len(cells) != len(self._columns):
            raise ValueError(f"row {row.name} has {len(cells)} cells for {len(self._columns)} columns")
        return tuple(_cell(row, cell, values) for cell, values in zip(cells, self._columns.values(), strict=True))


def _values(kind: Any) -> tuple[Any, ...]:
    if kind is bool:
        return (False, True)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return tuple(kind)
    raise ValueError(f"a condition is a bool or an enum, not {kind}")


def _cell(row: Row[Any], cell: str, values: tuple[Any, ...]) -> frozenset[Any]:
    if cell == _ANY:
        return frozenset(values)
    known = {str(int(value)) if isinstance(value, bool) else str(value.value): value for value in values}
    unknown = set(cell.split("|")) - known.keys()
    if unknown:
        raise ValueError(f"row {row.name} names {sorted(unknown)}, which is none of {sorted(known)}")
    return frozenset(known[name] for name in cell.split("|"))
