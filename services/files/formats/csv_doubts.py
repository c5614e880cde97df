"""Recognize a CSV row that is probably not what its place says, such as data in the first row.

A wrong doubt costs the user an option, which the error names. A missed one loses the first row, or
stores a row that is not data. So each doubt needs evidence that ordinary tables do not give.
"""

import re
from collections.abc import Sequence
from itertools import pairwise

Table = Sequence[Sequence[str]]

_TOTALS = frozenset({"total", "totals", "total:", "subtotal", "grand total", "sum"})
_MISSING = frozenset({"", "-", "--", "?", "n/a", "#n/a", "na", "nan", "none", "null", "unknown"})
_IDENTIFIER = re.compile(r"(?i)[\w.+-]+@[\w-]+\.[\w.-]+|https?://\S+|[\da-f]{8}(-[\da-f]{4,12}){4}")
_AMOUNT = re.compile(r"[-+]?\d[\d, ]*(\.[\d,]*)?")
_PERIOD = re.compile(
    r"(1[89]|2[01])\d\d([-/]\d\d){0,2}"  # 2024, 2024-03-04
    r"|\d\d?[-/.]\d\d?[-/.](\d\d){1,2}"  # 3/4/24
    r"|\d{1,4}(-\d{1,4}|\+)"  # 2010-2015, and ages such as 0-14 or 65+
)
_MAX_YEARS_APART = 10
_MIN_NUMBERED_COLUMNS = 5


def looks_like_number(cell: str) -> bool:
    """Return True for a number, a date or a time."""
    return re.fullmatch(r"[-+]?\d[\d.,:/ TZ+-]*", cell.strip()) is not None


def value_among(names: Sequence[str], below: Table) -> str | None:
    """Return a cell of a first row which shows that the row is data, and not a header row."""
    numbers = list(filter(looks_like_number, names))
    if numbers and not (_are_column_labels(names, below) or _has_named_amounts(names, below)):
        return numbers[0]
    # A header row may come again where two exports were joined.
    rows = [row for row in below if not set(names) <= set(row)]
    for name, *cells in zip(names, *rows, strict=False):
        # In a column without repeats, as in a list of fields, "name" may well be one of the values.
        # A column with gaps may be a survey's check box, which holds its own name when ticked.
        has_categories = len(set(cells)) < len(cells) and all(cells)
        recurs = has_categories and name in cells and name not in numbers
        if recurs or _IDENTIFIER.fullmatch(name):
            return str(name)
    return None


def _are_column_labels(names: Sequence[str], below: Table) -> bool:
    """Return True if the numbers among the names are a series, unlike those in the rows below."""
    places = [place for place, name in enumerate(names) if looks_like_number(name)]
    labels = [names[place] for place in places]
    rows = [[row[at] for at in places] for row in below if len(row) > places[-1]]
    if len(labels) < 2 or not rows:
        return False
    if all(map(_PERIOD.fullmatch, labels)):
        cells = [cell for row in rows for cell in row if cell]
        periods = list(filter(_PERIOD.fullmatch, cells))
        return _are_in_order(labels) and len(periods) < len(cells) / 2
    # pandas numbers the columns from 0, after an index without a name.
    counts = [list(map(str, range(first, first + len(labels)))) for first in (0, 1)]
    is_plain = len(labels) >= _MIN_NUMBERED_COLUMNS or not names[0]
    return is_plain and labels in counts and labels not in rows


def _has_named_amounts(names: Sequence[str], below: Table) -> bool:
    """Return True if different words stand above amounts. One word may mark a missing amount."""
    words = {word for word in _above_amounts(names, below) if word[:1].isalpha()}
    return len(words - _MISSING) > 1


def _above_amounts(row: Sequence[str], below: Table) -> list[str]:
    """Return the cells of a row, in lower case, that have only amounts below them."""
    return [
        cell.strip().casefold()
        for cell, *others in zip(row, *below, strict=False)
        if len(others) > 1 and all(map(_AMOUNT.fullmatch, others))
    ]


def _are_in_order(periods: Sequence[str]) -> bool:
    """Return False for years that may as well be amounts."""
    if not all(map(str.isdecimal, periods)):
        return True
    steps = [int(later) - int(earlier) for earlier, later in pairwise(periods)]
    return any(all(0 < step * way <= _MAX_YEARS_APART for step in steps) for way in (1, -1))


def looks_like_units(row: Sequence[str], below: Table) -> bool:
    """Return True if a row has words wherever the rows below it have amounts."""
    if any(map(looks_like_number, row)):
        return False
    words = _above_amounts(row, below)
    # One word, such as "pending", is data if the row has a label.
    return sum(word not in _MISSING for word in words) > 1 or (any(words) and not row[0])


def looks_like_totals(row: Sequence[str]) -> bool:
    """Return True for a row that has a label such as "Total", and a number."""
    return _label(row) in _TOTALS and any(re.search(r"\d", cell) for cell in row)


def ends_with_totals(rows: Table) -> bool:
    """Return True if the last row looks like totals. A label that repeats is a category."""
    if not rows or not looks_like_totals(rows[-1]):
        return False
    return len(rows) == 1 or _label(rows[-2]) != _label(rows[-1])


def _label(row: Sequence[str]) -> str:
    return next(filter(None, map(str.strip, row)), "").casefold()
