"""Turn the report's saved results into Markdown tables and a chart.

A page receives a section between the lines `<!-- bench:NAME -->` and `<!-- /bench -->`.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from ringlog.tools.bench import plot
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers import contest
from ringlog.tools.bench.report.run import STEPS

Result = dict[str, Any]
"""The JSON output of a scenario, and its `command`. A spread is [lowest, median, highest]."""

MARKED = re.compile(r"(<!-- bench:([\w-]+) -->\n).*?(<!-- /bench -->)", re.DOTALL)
_MIB = 2**20


def _grid(headings: tuple[str, ...], rows: Mapping[str, tuple[float, ...]]) -> Grid:
    cells = {name: dict(zip(headings, row, strict=True)) for name, row in rows.items()}
    return Grid("", {heading: heading for heading in headings}, cells)


def _rates(comparisons: Mapping[str, Result]) -> Grid:
    """Return a row for each side, with its rate in each comparison and the first side's ratio."""
    rows: dict[str, tuple[float, ...]] = {}
    headings: tuple[str, ...] = ()
    for heading, found in comparisons.items():
        headings += (heading, "First row / this")
        for side in found["sides"]:
            cells = (side["rates"][1], side["ratio"][1])
            rows[side["name"]] = rows.get(side["name"], ()) + cells
    rows.pop("raw loop", None)
    columns = {str(index): heading for index, heading in enumerate(headings)}
    return Grid("", columns, {name: dict(zip(columns, rows[name], strict=True)) for name in rows})


def _both_ways(found: Result) -> Iterator[Grid]:
    yield _rates({"Produce, records/s": found["produce"], "Consume, records/s": found["consume"]})


def _peers(found: Result) -> Iterator[Grid]:
    yield from _both_ways(found)
    delays = {"lone_send_ms": "Lone send", "send_to_consumer_ms": "Send to consumer"}
    shares = [(field, share) for field in delays for share in ("p50", "p99")]
    yield _grid(
        (*(f"{delays[field]} {share}, ms" for field, share in shares), "Peak MiB", "Start-up, s"),
        {
            one["name"]: (
                *(one[field][share] for field, share in shares),
                *(one["peak_rss_bytes"] / _MIB, one["start_s"]),
            )
            for one in found["brokers"]
        },
    )
    if small := found["small_requests"]:
        yield _rates({f"Small requests/s, {count} partitions": small[count] for count in small})


def _replicated(found: Result) -> Iterator[Grid]:
    throughput, latency = _peers(found)
    latency.columns.popitem()  # the brokers start one after another, so start-up says little
    yield from (throughput, latency)


def _own_grids(found: Result) -> Iterator[Grid]:
    return (msgspec.convert(one, Grid) for one in found.values() if isinstance(one, dict))


def _idle(found: Result) -> Iterator[Grid]:
    busiest = max(found["brokers"], key=lambda one: one["core_percent"])
    row = busiest["core_percent"], busiest["rss_bytes"] / _MIB
    name = f"{found['partitions']:,} partitions, {found['replication_factor']} replicas"
    yield _grid(("Busiest broker, % of a core", "Its memory, MiB"), {name: row})


def _start(found: Result) -> Iterator[Grid]:
    ends = {"After a clean stop": "after_stop", "After `kill -9`": "after_kill"}
    rows = {name: (found[end][1], found[f"{end}_cpu"][1]) for name, end in ends.items()}
    yield _grid((f"Start with {found['partitions']:,} partitions, s", "CPU time, s"), rows)


def _compaction(found: Result) -> Iterator[Grid]:
    columns = {
        "seconds": "Seconds",
        "unlimited_seconds": "Seconds without limit",
        "idle_p99": "Send p99 when idle, µs",
        "busy_p99": "Send p99 meanwhile, µs",
    }
    yield Grid("", columns, {f"{one['records']:,} records": one for one in found["sizes"]})


def _import(found: Result) -> Iterator[Grid]:
    rows = {
        name: (one["imported"][1], one["ratio"][1], one["peak_rss_bytes"] / _MIB)
        for name, one in found.items()
        if isinstance(one, dict)
    }
    yield _grid(("Import, records/s", "Import / consumer", "Peak MiB"), rows)


def _pubsub(found: Result) -> Iterator[Grid]:
    yield _rates({"Messages/s": found["sends"]})
    rows = {f"{one['name']}, {one['consumers']} consumers": one for one in found["consumers"]}
    yield Grid("", {"descriptors": "Descriptors", "threads": "Threads"}, rows)


def _transactions(found: Result) -> Iterator[Grid]:
    if "rates" in found:
        yield _rates({"Committed records/s": found["rates"]})
    if "aborted" in found:
        yield msgspec.convert(found["aborted"], Grid)


_GRIDS: dict[str, Callable[[Result], Iterator[Grid]]] = {
    "peers": _peers,
    "replicated": _replicated,
    "transactions": _transactions,
    "idle": _idle,
    "start": _start,
    "keys": _both_ways,
    "metrics": lambda found: iter([_rates({"Records/s": found})]),
    "dead-letters": lambda found: iter([_rates({"Records/s": found})]),
    "celery": lambda found: iter([_rates({"Tasks/s": found})]),
    "import": _import,
    "pubsub": _pubsub,
    "compaction": _compaction,
    "queue": lambda found: iter([_rates({f"`{w}`, records/s": found[w] for w in ("put", "get")})]),
}
"""The tables of the steps whose results are not grids already."""


def _markdown(grid: Grid) -> str:
    title, columns, rows = grid.table()
    lines = [f"| {' | '.join(map(str, row))} |" for row in ((title, *columns[1:]), *rows)]
    return "\n".join([lines[0], "|---" + "|--:" * len(grid.columns) + "|", *lines[1:]])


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
            "Measured on {cores} cores ({processor}) and {file_system}, with Python {python}."
            .format_map(found),
        )  # fmt: skip
        tables = map(_markdown, _GRIDS.get(name, _own_grids)(found))
        texts[name] = "\n\n".join([f"`{found['command']}`", *tables])
    return texts


def fill(page: Path, texts: Mapping[str, str]) -> None:
    """Replace the marked sections of `page`. One without a new text stays as it is."""

    def section(match: re.Match[str]) -> str:
        start, name, end = match.groups()
        return f"{start}{texts[name]}\n\n{end}" if name in texts else match[0]

    page.write_text(MARKED.sub(section, page.read_text("utf-8")), "utf-8")


def draw(peers: Result, path: Path) -> None:
    """Save the chart of ringlog and Kafka as SVG."""
    charts = [
        plot.Bars(title, {name: one for name, one in values.items() if _is_charted(name)})
        for title, values in contest.charts(msgspec.convert(peers, contest.PeersFigures))
    ]
    plot.write_bars(charts, path, "svg")


def _is_charted(name: str) -> bool:
    return name.startswith(("ringlog", "Kafka"))
