"""`ringlog bench files`: compare `ringlog produce --job` with a plain import of the same file.

Each run fills a new topic of six partitions, and is timed from the command's start to its exit.
"""

import csv
import importlib.util
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import msgspec

from ringlog._extras import install_command
from ringlog.client import Admin, Consumer, RinglogError
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.records import as_events, real
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory

PARTITIONS = 6

_SIDES = {"produce --job": ["--job", "bench"], "produce": []}


def measure(
    folder: Path | None, *, records: int, logs: Path | None, runs: int
) -> dict[str, Comparison]:
    """Return a comparison for each format."""
    events = as_events(real(records, logs))
    json_bytes = len(msgspec.json.encode(events))
    with working_directory(folder, 6 * json_bytes) as workdir, running_broker(workdir) as address:
        inputs = _write_files(workdir, events)
        missing = {"parquet": f"not measured; run: {install_command('arrow')}"}
        return {
            form: compare(
                f"seven fields from a {form} file, with a key",
                [
                    Side(name, partial(_rate, address, [*arguments, *options], records))
                    for name, options in _SIDES.items()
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
    options = {"jsonl": [], "csv": ["--format", "csv", "--csv-as-json"]}
    if importlib.util.find_spec("pyarrow"):
        import pyarrow as pa
        from pyarrow import parquet

        parquet.write_table(pa.Table.from_pylist(events), folder / "events.parquet")
        options["parquet"] = []
    return {form: [str(folder / f"events.{form}"), *more] for form, more in options.items()}


def _rate(address: str, arguments: list[str], records: int) -> float:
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
