"""Choose what the documentation shows of each result, and lay it out as tables.

Three rules hold for every table:

- A ratio is the speed of its row divided by the speed of a baseline, so a higher one is faster.
  Where both speeds are shown, it is the ratio of those medians, so that it agrees with them.
- A small difference is shown as `EQUAL`. A larger one that may be noise is marked as `UNCLEAR`.
- A step that measures another step's figure again, as its baseline, shows only the ratios.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec

from ringlog.tools.bench.outcome import Grid, Table
from ringlog.tools.bench.peers.latency import KINDS
from ringlog.tools.bench.plot import number
from ringlog.tools.bench.stats import Spread

Result = dict[str, Any]
"""The JSON output of a scenario, and its `command`. A spread is [lowest, median, highest]."""

EQUAL = "\N{ALMOST EQUAL TO}"
UNCLEAR = "?"
SMALLEST_RATIO = 1.1
"""Two runs of the same program can differ by this factor."""

_Column = dict[str, str]
"""The cells of one column, by the names of their rows."""
_MIB = 2**20


def tables_of(step: str, found: Result) -> list[Table | str]:
    """Return the tables or sentences for the result of a step."""
    return list(_TABLES.get(step, _own_grids)(found))


def _speed(ratio: float, lowest: float | None = None, highest: float | None = None) -> str:
    """Format a ratio. `lowest` and `highest` are those of single rounds, in either direction."""
    rounds_disagree = lowest is not None and highest is not None and lowest <= 1 <= highest
    if 1 / SMALLEST_RATIO < ratio < SMALLEST_RATIO:
        return EQUAL
    return number(float(f"{ratio:.2g}")) + "\N{MULTIPLICATION SIGN}" + UNCLEAR * rounds_disagree


def _speeds(comparison: Result) -> _Column:
    """Return the speed of each side after the first, relative to the first."""
    first, *others = comparison["sides"]
    return {
        side["name"]: _speed(side["rates"][1] / first["rates"][1], *side["ratio"][::2])
        for side in others
    }


def _rates(comparison: Result) -> _Column:
    """Return each side's rate, followed by its speed relative to the first side."""
    cells = {side["name"]: number(side["rates"][1]) for side in comparison["sides"]}
    for name, speed in _speeds(comparison).items():
        cells[name] += f" ({speed})"
    cells.pop("raw loop", None)
    return cells


def _first_speed(comparison: Result) -> str:
    """Return the speed of the first of two sides, relative to the second."""
    lowest, median, highest = comparison["sides"][1]["ratio"]
    return _speed(median, lowest, highest)


def _table(title: str, columns: Mapping[str, _Column]) -> Table:
    names = dict.fromkeys(name for column in columns.values() for name in column)
    rows = [(name, *(column.get(name, "") for column in columns.values())) for name in names]
    return Table(title, ("", *columns), rows)


def _figures(title: str, headings: tuple[str, ...], rows: Mapping[str, tuple[float, ...]]) -> Table:
    cells = [(name, *map(number, row)) for name, row in rows.items()]
    return Table(title, ("", *headings), cells)


def _own_grid(found: Result) -> Table:
    """Return a grid without its ratios, whose direction differs from one scenario to the next."""
    grid = msgspec.convert(found, Grid)
    grid.columns.pop("ratio", None)
    return grid.table()


def _own_grids(found: Result) -> Iterator[Table]:
    return (_own_grid(one) for one in found.values() if isinstance(one, dict))


def _json_jobs(found: Result) -> Iterator[Table]:
    columns = {}
    for job, comparison in found["json_jobs"].items():
        cells = _rates(comparison)
        columns[job.capitalize()] = {name.removesuffix(", run"): cells[name] for name in cells}
    title, headings, rows = _table("Records/s", columns)
    yield Table(title, headings, sorted(rows, key=lambda row: str(row[0]).startswith("Kafka")))


def _contest(found: Result, *, with_start: bool = False) -> Iterator[Table]:
    brokers = found["brokers"]
    if found["produce"]:
        columns = {
            "Produce, records/s": _rates(found["produce"]),
            "Consume, records/s": _rates(found["consume"]),
            "Memory, MiB": {one["name"]: number(one["peak_rss_bytes"] / _MIB) for one in brokers},
        }
        if with_start:
            columns["Start-up, s"] = {one["name"]: number(one["start_s"]) for one in brokers}
        yield _table("In bulk", columns)
    if brokers[0]["lone_send_ms"]:
        kinds = ("lone_send_ms", "paced_send_ms", "paced_asyncio_ms", "send_to_consumer_ms")
        yield _table("Median latency, ms", {KINDS[kind]: _delays(brokers, kind) for kind in kinds})
    columns = {
        f"Small requests, {count} partitions": _rates(comparison)
        for count, comparison in found["small_requests"].items()
    }
    if found.get("transactions"):
        columns["In transactions"] = _rates(found["transactions"])
    if columns:
        yield _table("Records/s", columns)


def _delays(brokers: list[Result], kind: str) -> _Column:
    first, *others = [one for one in brokers if one[kind]]
    first_ms = first[kind]["p50"]
    cells = {first["name"]: number(first_ms)}
    for one in others:
        ms = one[kind]["p50"]
        cells[one["name"]] = f"{number(ms)} ({_speed(first_ms / ms)})"
    return cells


def _relative(title: str, **headings: str) -> Callable[[Result], Iterator[Table]]:
    """Return a function that makes one table of the ratios in the named comparisons."""

    def tables(found: Result) -> Iterator[Table]:
        yield _table(title, {heading: _speeds(found[name]) for name, heading in headings.items()})

    return tables


def _sends(found: Result) -> Iterator[str]:
    """Name only the differences, because most of the calls are equally fast."""
    differences = [
        f"`{name.replace(', ', '` in `')}` with {values} ({speed})"
        for values in ("JSON", "bytes")
        for name, speed in _speeds(found[values.lower()]).items()
        if speed != EQUAL
    ]
    names = [f"`{name.replace(', ', '` in `')}`" for name in _speeds(found["json"])]
    exceptions = f" The speed differs only for {_listed(differences)}." if differences else ""
    mostly = "mostly" if differences else "about"
    yield f"{_listed(names)} are {mostly} as fast as `send`.{exceptions}"


def _listed(items: list[str]) -> str:
    return " and ".join(filter(None, (", ".join(items[:-1]), items[-1])))


def _shapes(found: Result) -> Iterator[Table]:
    columns: dict[str, _Column] = {}
    for job, comparison in found["shapes"].items():
        for name, cell in _rates(comparison).items():
            columns.setdefault(name, {})[job] = cell
    yield _table("Records/s", columns)


def _reads(found: Result) -> Iterator[Table]:
    yield from _relative("Speed relative to `replay`", parsed="JSON", raw="Bytes")(found)
    if "exports" in found:  # they need an extra
        yield from _relative("Speed relative to a Parquet export", exports="JSON")(found)


def _keys(found: Result) -> Iterator[Table]:
    ways = ("produce", "consume")
    columns = {way.capitalize(): {"With credentials": _first_speed(found[way])} for way in ways}
    yield _table("Speed relative to an open broker", columns)


def _metrics(found: Result) -> Iterator[Table]:
    column = {"With metrics": _first_speed(found)}
    yield _table("Speed relative to a broker without metrics", {"Produce": column})


def _dead_letters(found: Result) -> Iterator[Table]:
    rows = {side["name"]: (side["rates"][1],) for side in found["sides"][1:]}
    yield _figures("", ("Records/s",), rows)


def _idle(found: Result) -> Iterator[Table]:
    busiest = max(found["brokers"], key=lambda one: one["core_percent"])
    row = busiest["core_percent"], busiest["rss_bytes"] / _MIB
    name = f"{found['partitions']:,} partitions, {found['replication_factor']} replicas"
    yield _figures("", ("Busiest broker, % of a core", "Its memory, MiB"), {name: row})


def _start(found: Result) -> Iterator[Table]:
    steps = {
        "Start after a clean stop": "after_stop",
        "Start after `kill -9`": "after_kill",
        "First write to every partition": "first_write",
        "Clean stop": "stopped",
    }
    rows = {name: (found[step][1],) for name, step in steps.items()}
    yield _figures(f"{found['partitions']:,} partitions", ("Seconds",), rows)


def _values(found: Result) -> Iterator[Table]:
    """Show only `send`. An envelope or a flush costs so much more that it hides the encoding."""
    for title, columns, rows in _own_grids(found):
        yield Table(title, columns, [row for row in rows if str(row[0]).startswith("send")])


def _backup(found: Result) -> Iterator[Table]:
    yield _own_grid(found["sizes"])
    without = found["produce"]["rows"]["Without one"]
    column = {"During an upload": _speed(without["ratio"], without["low"], without["high"])}
    yield _table("Speed relative to the time between uploads", {"Produce": column})
    yield _own_grid(found["delay"])
    yield _own_grid(found["expiry"])


def _tiering(found: Result) -> Iterator[Table]:
    """Keep the ratios, which are all of speed here."""
    return (msgspec.convert(found[name], Grid).table() for name in ("replay", "ingest", "memory"))


def _mirror(found: Result) -> Iterator[Table]:
    lowest, median, highest = found["ratio"]
    cells = {
        "Records/s": number(found["mirror"][1]),
        "Speed relative to the producer": _speed(median, lowest, highest),
        "Memory, MiB": number(found["peak_rss_bytes"] / _MIB),
        "RPO, s": number(found["rpo_s"]),
        "RTO, s": number(found["rto_s"]),
    }
    yield _table("", {heading: {"Mirror": cell} for heading, cell in cells.items()})


def _compaction(found: Result) -> Iterator[Table]:
    columns = {
        "seconds": "Seconds",
        "unlimited_seconds": "Seconds without limit",
        "idle_p99": "Send p99 when idle, µs",
        "busy_p99": "Send p99 meanwhile, µs",
    }
    yield Grid("", columns, {f"{one['records']:,} records": one for one in found["sizes"]}).table()


def _import(found: Result) -> Iterator[Table]:
    rows = []
    for name, one in found.items():
        if isinstance(one, dict):
            lowest, median, highest = one["ratio"]
            memory = number(one["peak_rss_bytes"] / _MIB)
            rows.append((name, number(one["imported"][1]), _speed(median, lowest, highest), memory))
    yield Table("", ("", "Records/s", "Speed relative to the consumer", "Memory, MiB"), rows)


def _share_groups(found: Result) -> Iterator[Table]:
    yield _table("", {"Accepted, records/s": _rates(found["rates"])})
    yield _own_grid(found["costs"])


def _pubsub(found: Result) -> Iterator[Table]:
    columns: dict[str, _Column] = {}
    firsts: dict[str, Spread] = {}
    for side in found["sends"]["sides"]:
        name, _, how = side["name"].rpartition(", ")
        rates = Spread(*side["rates"])
        first = firsts.setdefault(how, rates)
        cell = number(rates.median)
        if first is not rates:
            # The saved ratios have another baseline, so take the widest range that is possible.
            widest = rates.low / first.high, rates.high / first.low
            cell += f" ({_speed(rates.median / first.median, *widest)})"
        columns.setdefault(f"Messages/s, {how}", {})[name] = cell
    for cost in ("descriptors", "threads"):
        columns[cost.capitalize()] = {one["name"]: number(one[cost]) for one in found["consumers"]}
    yield _table("", columns)


def _queue(found: Result) -> Iterator[Table]:
    yield _table("Records/s", {f"`{call}`": _rates(found[call]) for call in ("put", "get")})


_TABLES: dict[str, Callable[[Result], Iterator[Table | str]]] = {
    "json": _json_jobs,
    # In the other steps, start-up includes adding users or starting nodes one after another.
    "peers": partial(_contest, with_start=True),
    "secured": _contest,
    "secured-cluster": _contest,
    "replicated": _contest,
    "replicated-requests": _contest,
    "sends": _sends,
    "shapes": _shapes,
    "handlers": _relative("Speed relative to `run`", handlers="Bytes"),
    "reads": _reads,
    "backlogs": _relative("Speed relative to large batches", group="A group", replay="Replay"),
    "delivery": lambda found: iter([_own_grid(found["cpu"])]),
    "pools": lambda found: iter([_own_grid(found["pools"])]),
    "values": _values,
    "idle": _idle,
    "start": _start,
    "keys": _keys,
    "metrics": _metrics,
    "dead-letters": _dead_letters,
    "backup": _backup,
    "tiering": _tiering,
    "mirror": _mirror,
    "distant-mirror": _mirror,
    "celery": lambda found: iter([_table("", {"Tasks/s": _rates(found)})]),
    "import": _import,
    "share-groups": _share_groups,
    "pubsub": _pubsub,
    "compaction": _compaction,
    "queue": _queue,
}
"""The steps whose results are not shown as their own grids."""
