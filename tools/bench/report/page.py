"""Write the report's saved results into Markdown pages, and draw its chart.

A page receives a section between the lines `<!-- bench:NAME -->` and `<!-- /bench -->`.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path

import msgspec

from ringlog.tools.bench import plot
from ringlog.tools.bench.outcome import Table
from ringlog.tools.bench.peers import contest
from ringlog.tools.bench.peers.warm_up import WarmUp
from ringlog.tools.bench.report.run import STEPS
from ringlog.tools.bench.report.tables import Result, tables_of

MARKED = re.compile(r"(<!-- bench:([\w-]+) -->\n).*?(<!-- /bench -->)", re.DOTALL)
MAX_STOLEN_SHARE = 0.05
"""More steal time than this distorts the ratios, since it delays some programs more than others."""
_CHARTED = {
    "json": ("Ingest", "Group", "Replay"),
    "peers": ("Small requests/s, 200", "Paced send,", "Send to consumer"),
}
"""The steps in the chart, each with the beginnings of the titles that are shown."""


def _warnings(found: Result) -> list[str]:
    """Return a paragraph for each warm-up that ended before Kafka had reached its full speed."""
    warm_ups = msgspec.convert(found.get("warm_ups", []), list[WarmUp])
    return [f"**{one}**" for one in warm_ups if not one.has_settled]


def _steal_warnings(found: Result) -> list[str]:
    if (share := found.get("stolen_share", 0)) <= MAX_STOLEN_SHARE:
        return []
    return [f"**The host was busy ({100 * share:.0f} % steal time), so these figures are rough.**"]


def _codec_warnings(found: Result) -> list[str]:
    """A page never gets figures of the pure-Python code without this paragraph."""
    if not str(found.get("codec")).startswith("pure Python"):
        return []
    return ["**Measured with uncompiled code, so an ordinary installation is faster.**"]


def _markdown(table: Table | str) -> str:
    if isinstance(table, str):
        return table
    title, columns, rows = table
    lines = [f"| {' | '.join(map(str, row))} |" for row in ((title, *columns[1:]), *rows)]
    return "\n".join([lines[0], "|---" + "|--:" * (len(columns) - 1) + "|", *lines[1:]])


def load(out: Path) -> dict[str, Result]:
    """Return the results that are saved in `out`, by step."""
    paths = {name: out / f"{name}.json" for name in STEPS}
    return {name: json.loads(path.read_text()) for name, path in paths.items() if path.exists()}


def sections(results: Mapping[str, Result]) -> dict[str, str]:
    """Return the Markdown of each result, and the section `machine`."""
    texts: dict[str, str] = {}
    for name, found in results.items():
        texts.setdefault(
            "machine",
            "Measured on {cores} cores ({processor}) and {file_system}.".format_map(found),
        )
        tables = map(_markdown, tables_of(name, found))
        warnings = _warnings(found) + _steal_warnings(found) + _codec_warnings(found)
        method = "Measured by `{command}`, with Python {python}.".format_map(found)
        texts[name] = "\n\n".join([*tables, *warnings, method])
    return texts


def fill(page: Path, texts: Mapping[str, str]) -> None:
    """Replace the marked sections of `page`. One without a new text stays as it is."""

    def section(match: re.Match[str]) -> str:
        start, name, end = match.groups()
        return f"{start}{texts[name]}\n\n{end}" if name in texts else match[0]

    page.write_text(MARKED.sub(section, page.read_text("utf-8")), "utf-8")


def draw(results: Mapping[str, Result], path: Path) -> None:
    """Save the chart of ringlog and Kafka as SVG."""
    charts = []
    for step, titles in _CHARTED.items():
        if step not in results:
            continue
        caveat = "\n(Kafka was not fully warm)" if _warnings(results[step]) else ""
        if _codec_warnings(results[step]):
            caveat += "\n(with uncompiled code)"
        for title, values in contest.charts(msgspec.convert(results[step], contest.PeersFigures)):
            if title.startswith(titles):
                shown = {name: one for name, one in values.items() if _is_charted(name)}
                charts.append(plot.Bars(title + caveat, shown))
    if charts:
        plot.write_bars(charts, path, "svg")


def _is_charted(name: str) -> bool:
    return name.startswith(("ringlog", "Kafka"))
