"""Draw log-log line charts and bar charts as PNG files and as terminal text.

matplotlib and plotext come with the `bench` extra, so they are imported only when needed.
"""

import importlib.util
import itertools
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

WIDTH, HEIGHT = 90, 22
"""Size of a terminal chart, in characters."""

MARKERS = "*o+x#@"
"""Characters that distinguish the lines of a terminal chart."""


class Line(NamedTuple):
    """One data series. All coordinates must be positive."""

    name: str
    x: Sequence[float]
    y: Sequence[float]


class Chart(NamedTuple):
    """A chart of several data series on shared axes."""

    title: str
    x_label: str
    """Label of the x axis, with its unit."""
    y_label: str
    """Label of the y axis, with its unit."""
    lines: Sequence[Line]


class Bars(NamedTuple):
    """A bar chart with one positive value for each name."""

    title: str
    values: Mapping[str, float]


def is_installed() -> bool:
    """Return True if both matplotlib and plotext are installed."""
    return all(importlib.util.find_spec(name) for name in ("matplotlib", "plotext"))


def write_png(chart: Chart, path: Path) -> None:
    """Write `chart` to a PNG file. Raises ModuleNotFoundError if matplotlib is missing."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 5.5), layout="constrained")
    FigureCanvasAgg(figure)
    axes = figure.add_subplot()
    for line in chart.lines:
        axes.plot(line.x, line.y, marker="o", label=line.name)
    axes.set_xscale("log")
    axes.set_yscale("log")
    axes.set_title(chart.title)
    axes.set_xlabel(chart.x_label)
    axes.set_ylabel(chart.y_label)
    axes.grid(visible=True, which="both", alpha=0.3)
    axes.legend()
    figure.savefig(path, format="png", dpi=120)


def as_text(chart: Chart) -> str:
    """Render `chart` as uncoloured text. Raises ModuleNotFoundError if plotext is missing."""
    import plotext

    figure = plotext.figure
    figure.clear()
    plotext.terminal.limit(width=False, height=False)
    figure.plot_size(WIDTH, HEIGHT)
    for line, marker in zip(chart.lines, itertools.cycle(MARKERS), strict=False):
        points = figure.signal(_logarithms(line.x), _logarithms(line.y), marker=marker)
        figure.draw(points.lines().label(line.name))
    ticks = sorted({tick for line in chart.lines for tick in line.x})
    figure.ruler("x").ticks(_logarithms(ticks), [f"{tick:,}" for tick in ticks])
    tens = decades([value for line in chart.lines for value in line.y])
    figure.ruler("y").ticks(_logarithms(tens), [f"{ten:,.9g}" for ten in tens])
    figure.title(chart.title)
    figure.label(chart.x_label, "x")
    figure.label(chart.y_label, "y")
    return figure.build().string(colorless=True)


def _logarithms(values: Sequence[float]) -> list[float]:
    """With its own logarithmic scale and these ticks, plotext draws all points in one corner."""
    return [math.log10(value) for value in values]


def write_bars(charts: Sequence[Bars], path: Path, kind: str = "png") -> None:
    """Write bar charts as `png` or `svg`, two in each row. ringlog's bars are highlighted."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    rows = math.ceil(len(charts) / 2)
    figure = Figure(figsize=(11, (0.6 + 0.3 * len(charts[0].values)) * rows), layout="constrained")
    FigureCanvasAgg(figure)
    for place, (title, values) in enumerate(charts, 1):
        axes = figure.add_subplot(rows, 2, place)
        colors = ["tab:blue" if name.startswith("ringlog") else "silver" for name in values]
        bars = axes.barh(list(values), list(values.values()), color=colors)
        axes.bar_label(bars, list(map(number, values.values())), padding=3)
        axes.margins(x=0.25)
        axes.set_xticks([])
        axes.invert_yaxis()
        axes.set_title(title)
    figure.savefig(path, format=kind, dpi=120)


def bars_as_text(chart: Bars) -> str:
    """Render a bar chart as text."""
    longest, highest = max(map(len, chart.values)), max(chart.values.values())
    lines = [
        f"{name:{longest}} {'#' * round(WIDTH / 2 * value / highest)} {number(value)}"
        for name, value in chart.values.items()
    ]
    return "\n".join([chart.title, *lines])


def number(value: float) -> str:
    """Format a figure with three significant digits, and at most three decimals."""
    return f"{round(float(f'{value:.3g}'), 3):,.12g}"


def decades(values: Sequence[float]) -> list[float]:
    """Return the powers of ten between the smallest and largest of the positive `values`."""
    lowest, highest = (math.log10(end) for end in (min(values), max(values)))
    return [10.0**power for power in range(math.ceil(lowest), math.floor(highest) + 1)]
