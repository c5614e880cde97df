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
from ringlog.tools.bench.peers.warm_up import WarmUp
from ringlog.tools.bench.report.run import STEPS

Result = dict[str, Any]
"""The JSON output of a scenario, and its `command`. A spread is [lowest, median, highest]."""

MARKED = re.compile(r"(<!-- bench:([\w-]+) -->\n).*?(<!-- /bench -->)", re.DOTALL)
MAX_STOLEN_SHARE = 0.05
"""More steal time than this distorts the ratios, since it delays some programs more than others."""
_MIB = 2**20
_CHARTED = {
    "json": ("Ingest", "Group", "Replay"),
    "peers": ("Small requests/s, 200", "Paced send,", "Send to consumer"),
}
"""The steps in the chart, each with the beginnings of the titles that are shown."""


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


def _each(**headings: str) -> Callable[[Result], Iterator[Grid]]:
    """Return a function that makes a table of each named comparison."""
    return lambda found: (_rates({heading: found[name]}) for name, heading in headings.items())


def _contest(found: Result) -> Iterator[Grid]:
    brokers = msgspec.convert(found, contest.PeersFigures).brokers
    if found["produce"]:
        yield from _both_ways(found)
    if small := found["small_requests"]:
        yield _rates({f"Small requests/s, {count} partitions": small[count] for count in small})
    if found.get("transactions"):
        yield _rates({"In transactions, records/s": found["transactions"]})
    yield from contest.latency_grids(brokers)
    yield contest.memory_grid(brokers)


def _peers(found: Result) -> Iterator[Grid]:
    yield from _contest(found)
    # In the other steps, start-up includes adding users or starting nodes one after another.
    yield _grid(("Start-up, s",), {one["name"]: (one["start_s"],) for one in found["brokers"]})


def _json_jobs(found: Result) -> Iterator[Grid]:
    for job, rates in found["json_jobs"].items():
        yield _rates({f"{job.capitalize()}, records/s": rates})


def _warnings(found: Result) -> list[str]:
    """Return a paragraph for each warm-up that ended before Kafka had reached its full speed."""
    warm_ups = msgspec.convert(found.get("warm_ups", []), list[WarmUp])
    return [f"**{one}**" for one in warm_ups if not one.has_settled]


def _steal_warnings(found: Result) -> list[str]:
    if (share := found.get("stolen_share", 0)) <= MAX_STOLEN_SHARE:
        return []
    return [f"**The host was busy ({100 * share:.0f} % steal time), so these figures are rough.**"]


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
    steps = {"First write to every partition": "first_write", "Clean stop": "stopped"}
    yield _grid(("Seconds",), {name: (found[step][1],) for name, step in steps.items()})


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


def _share_groups(found: Result) -> Iterator[Grid]:
    yield _rates({"Accepted, records/s": found["rates"]})
    yield msgspec.convert(found["costs"], Grid)


def _pubsub(found: Result) -> Iterator[Grid]:
    yield _rates({"Messages/s": found["sends"]})
    rows = {f"{one['name']}, {one['consumers']} consumers": one for one in found["consumers"]}
    yield Grid("", {"descriptors": "Descriptors", "threads": "Threads"}, rows)


_GRIDS: dict[str, Callable[[Result], Iterator[Grid]]] = {
    "json": _json_jobs,
    "peers": _peers,
    "secured": _contest,
    "replicated": _contest,
    "replicated-requests": _contest,
    "sends": _each(bytes="Bytes, records/s", json="JSON, records/s"),
    "handlers": _each(handlers="Records/s"),
    "reads": _each(raw="Raw values, records/s", parsed="Parsed values, records/s"),
    "idle": _idle,
    "start": _start,
    "keys": _both_ways,
    "metrics": lambda found: iter([_rates({"Records/s": found})]),
    "dead-letters": lambda found: iter([_rates({"Records/s": found})]),
    "celery": lambda found: iter([_rates({"Tasks/s": found})]),
    "import": _import,
    "share-groups": _share_groups,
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
        warnings = _warnings(found) + _steal_warnings(found)
        texts[name] = "\n\n".join([f"`{found['command']}`", *tables, *warnings])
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
        for title, values in contest.charts(msgspec.convert(results[step], contest.PeersFigures)):
            if title.startswith(titles):
                shown = {name: one for name, one in values.items() if _is_charted(name)}
                charts.append(plot.Bars(title + caveat, shown))
    if charts:
        plot.write_bars(charts, path, "svg")


def _is_charted(name: str) -> bool:
    return name.startswith(("ringlog", "Kafka"))
