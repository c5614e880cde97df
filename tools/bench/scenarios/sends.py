"""`ringlog bench sends` and `files`: compare the ways of sending many records.

Each run fills a new topic of six partitions, and is timed from its first record to the end of
`flush`. The records are made beforehand, and are kept out of the garbage collector's scans.
A run of `ringlog produce` is timed from the command's start to its exit.
"""

import asyncio
import csv
import importlib.util
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import msgspec

from ringlog._extras import install_command
from ringlog.client import (
    Admin,
    AsyncBatchProducer,
    BatchProducer,
    Consumer,
    RinglogError,
    TopicPartition,
)
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.records import as_events, real, total_value_bytes
from ringlog.tools.bench.scenarios.produce import FLUSH_TIMEOUT_S, TOPIC
from ringlog.tools.bench.workdir import working_directory

PARTITIONS = 6

_DISTINCT_ROWS = 20_000
_IMPORTS = {"produce --job": ["--job", "bench", "--files-are", "deliveries"], "produce": []}

_Rows = Sequence[tuple[Any, Any, Any]]
_Way = Callable[[str], float]
"""Sends all records to the broker at an address, and returns the seconds that it took."""


def measure(
    folder: Path | None, *, records: int, logs: Path | None, runs: int
) -> dict[str, Comparison]:
    """Return a comparison for "bytes" and one for "json"."""
    rows = real(records, logs)
    events = as_events(rows)
    as_bytes = _ways(rows)
    as_json = _ways([(one, one["host"], None) for one in events], value_serializer="json")
    json_bytes = len(msgspec.json.encode(events))
    notes = {}
    if importlib.util.find_spec("pyarrow"):
        as_json["send_table"] = _as_table(events)
    else:
        notes["send_table"] = f"not measured; run: {install_command('arrow')}"
    with working_directory(folder, 4 * json_bytes) as workdir, running_broker(workdir) as address:

        def sides(ways: dict[str, _Way]) -> list[Side]:
            return [Side(name, partial(_rate, way, address, records)) for name, way in ways.items()]

        run = partial(compare, runs=runs, records=records)
        return {
            "bytes": run(
                "log lines with a key and a header",
                sides(as_bytes),
                value_bytes=total_value_bytes(rows) // records,
            ),
            "json": run(
                "seven fields as JSON, with a key",
                sides(as_json),
                value_bytes=json_bytes // records,
                settings=notes,
            ),
        }


def _ways(rows: _Rows, **settings: object) -> dict[str, _Way]:
    values, keys, headers = zip(*rows, strict=True)

    def one_by_one(producer: BatchProducer) -> None:
        for value, key, own_headers in rows:
            producer.send(TOPIC, value, key, own_headers)

    def at_once(producer: BatchProducer) -> None:
        producer.send_many(TOPIC, values, keys, headers).result(FLUSH_TIMEOUT_S)

    return {
        "send": partial(_blocking, one_by_one, settings),
        "send, asyncio": lambda address: asyncio.run(_with_asyncio(rows, settings, address)),
        "send_many": partial(_blocking, at_once, settings),
    }


def _as_table(events: list[dict[str, object]]) -> _Way:
    import pyarrow as pa

    table = pa.Table.from_pylist(events)
    return partial(_blocking, lambda producer: producer.send_table(TOPIC, table, key="host"), {})


def _blocking(
    send_all: Callable[[BatchProducer], object], settings: dict[str, Any], address: str
) -> float:
    with BatchProducer(address, **settings) as producer:
        for partition in range(PARTITIONS):
            producer.send(TOPIC, "first", partition=partition).result()
        start = time.perf_counter()
        send_all(producer)
        producer.flush(FLUSH_TIMEOUT_S)
        return time.perf_counter() - start


async def _with_asyncio(rows: _Rows, settings: dict[str, Any], address: str) -> float:
    async with AsyncBatchProducer(address, **settings) as producer:
        for partition in range(PARTITIONS):
            await (await producer.send(TOPIC, "first", partition=partition))
        start = time.perf_counter()
        for value, key, headers in rows:
            await producer.send(TOPIC, value, key, headers)
        await producer.flush(FLUSH_TIMEOUT_S)
        return time.perf_counter() - start


def _rate(way: _Way, address: str, records: int) -> float:
    with Admin(address) as admin, Consumer(bootstrap_servers=address) as consumer:
        admin.create_topic(TOPIC, partitions=PARTITIONS)
        seconds = way(address)
        ends = consumer.end_offsets(TopicPartition(TOPIC, number) for number in range(PARTITIONS))
        admin.delete_topic(TOPIC)
    if (stored := sum(ends.values()) - PARTITIONS) != records:
        raise RinglogError(f"the broker stored {stored} of {records} records")
    return records / seconds


# -- Files --


def measure_files(
    folder: Path | None, *, records: int, logs: Path | None, runs: int
) -> dict[str, Comparison]:
    """Return a comparison for each format."""
    distinct = as_events(real(min(records, _DISTINCT_ROWS), logs))
    events = list(islice(cycle(distinct), records))
    json_bytes = len(msgspec.json.encode(distinct)) * records // len(distinct)
    with working_directory(folder, 6 * json_bytes) as workdir, running_broker(workdir) as address:
        inputs = _write_files(workdir, events)
        missing = {"parquet": f"not measured; run: {install_command('arrow')}"}
        return {
            form: compare(
                f"seven fields from a {form} file, with a key",
                [
                    Side(name, partial(_command_rate, address, [*arguments, *options], records))
                    for name, options in _IMPORTS.items()
                ],
                runs=runs,
                records=records,
                value_bytes=json_bytes // records,
                settings={} if "parquet" in inputs else missing,
            )
            for form, arguments in inputs.items()
        }


def _write_files(folder: Path, events: list[dict[str, object]]) -> dict[str, list[str]]:
    """Return the arguments that read each file."""
    (folder / "events.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(events))
    with (folder / "events.csv").open("w", newline="", encoding="utf-8") as stream:
        writer = csv.DictWriter(stream, list(events[0]))
        writer.writeheader()
        writer.writerows(events)
    forms = ["jsonl", "csv"]
    if importlib.util.find_spec("pyarrow"):
        import pyarrow as pa
        from pyarrow import parquet

        parquet.write_table(pa.Table.from_pylist(events), folder / "events.parquet")
        forms.append("parquet")
    return {form: [str(folder / f"events.{form}")] for form in forms}


def _command_rate(address: str, arguments: list[str], records: int) -> float:
    command = [sys.executable, "-m", "ringlog", "produce", TOPIC, *arguments]
    command += ["--key-field", "host", "--quiet", "-b", address]
    with Admin(address) as admin, Consumer(bootstrap_servers=address) as consumer:
        admin.create_topic(TOPIC, partitions=PARTITIONS)
        start = time.perf_counter()
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - start
        stored = sum(1 for _ in consumer.replay(TOPIC))
        admin.delete_topic(TOPIC)
    if done.returncode or stored != records:
        raise RinglogError(f"the broker stored {stored} of {records} records: {done.stderr}")
    return records / seconds
