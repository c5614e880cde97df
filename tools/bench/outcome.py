"""What a scenario returns: its figures for `--json`, and the same as tables and charts."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from ringlog.tools.bench.comparison import Comparison
from ringlog.tools.bench.plot import Bars, Chart, number
from ringlog.tools.bench.stats import Spread


class Table(NamedTuple):
    """A table for the terminal or for a page."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[object]]


class Outcome(NamedTuple):
    """The result of a scenario."""

    figures: object
    """A struct or a dict, whose fields become those of the JSON output."""
    tables: Sequence[Table]
    notes: Sequence[str] = ()
    """Lines that explain the tables."""
    chart: Chart | list[Bars] | None = None


class Grid(msgspec.Struct):
    """Figures that describe their own table. Most new scenarios need no other result type."""

    title: str
    columns: dict[str, str]
    """The heading of each field."""
    rows: dict[str, dict[str, float]]
    """The fields of each named row. A row may lack some."""

    def table(self) -> Table:
        """Return a table with one figure in each cell."""
        rows = [
            (name, *(number(row[field]) if field in row else "" for field in self.columns))
            for name, row in self.rows.items()
        ]
        return Table(self.title, ("", *self.columns.values()), rows)


def of_grids(grids: Mapping[str, Grid]) -> Outcome:
    """Return the outcome of a scenario whose figures are named grids."""
    return Outcome(grids, [grid.table() for grid in grids.values()])


def of_comparisons(found: Comparison | Mapping[str, Comparison]) -> Outcome:
    """Return the outcome of a scenario whose figures are one comparison, or several by name."""
    comparisons = [found] if isinstance(found, Comparison) else list(found.values())
    notes = []
    for one in comparisons:
        notes += [f"{name}: {settings}" for name, settings in one.settings.items()]
        notes.append(
            f"{one.sides[0].name} / this: the first row's rate divided by this row's, median "
            "(lowest to highest); by CPU time: the same ratio for records per CPU second"
        )
        if any(side.name == "raw loop" for side in one.sides):
            notes.append("raw loop: a minimal program that moves the same records, as a baseline")
    return Outcome(found, list(map(_rates, comparisons)), list(dict.fromkeys(notes)))


def spreads(title: str, *rows: tuple[str, Spread, int]) -> Table:
    """Return a table of rows that each have a name, a spread and its number of decimals."""
    cells = [(name, *(f"{one:,.{digits}f}" for one in found)) for name, found, digits in rows]
    return Table(title, ("", "lowest", "median", "highest"), cells)


def _rates(found: Comparison) -> Table:
    return Table(
        f"{found.runs} run{'s' * (found.runs != 1)} of {found.records:,} records of "
        f"{found.value_bytes} bytes, {found.what}; load average {found.load_average:.1f}",
        (
            "records/s",
            "lowest",
            "median",
            "highest",
            f"{found.sides[0].name} / this",
            "by CPU time",
        ),
        [
            (
                side.name,
                *(f"{rate:,.0f}" for rate in side.rates),
                "{1:.2f} ({0:.2f} to {2:.2f})".format(*side.ratio),
                f"{side.cpu_ratio:.2f}",
            )
            for side in found.sides
        ],
    )
