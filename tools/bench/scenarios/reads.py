"""`ringlog bench reads`: compare the ways to replay one topic of JSON orders.

The orders have seven fields, a key and a header, and are spread over six partitions. The log is in
the page cache. Each run includes connecting and finding the offsets.
"""

import dataclasses
import importlib.util
import json
import logging
import os
import random
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.scenarios.consume import rate_of
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import PROGRAM

PARTITIONS = 6
RECORD_BYTES = 250

_log = logging.getLogger(__name__)


@dataclasses.dataclass
class Order:
    """The value of each record."""

    number: int
    customer: str
    country: str
    amount: float
    is_paid: bool
    items: list[str]
    note: str | None


def random_order(rng: random.Random, number: int) -> Order:
    """Return an order of one of 2,000 customers."""
    return Order(
        number=number,
        customer=f"customer-{rng.randrange(2_000)}",
        country=rng.choice(["BR", "DE", "IN", "US"]),
        amount=rng.randrange(100_000) / 100,
        is_paid=rng.choice([True, False]),
        items=[f"item-{rng.randrange(500)}" for _ in range(rng.randint(1, 4))],
        note=rng.choice([None, "leave it at the door"]),
    )


def measure(folder: Path | None, *, records: int, runs: int) -> dict[str, Comparison]:
    """Return comparisons of reading "raw" values, of reading them "parsed", and of "exports"."""
    with (
        working_directory(folder, records * RECORD_BYTES) as workdir,
        running_broker(workdir) as address,
    ):
        value_bytes = _fill(address, records)

        def side(name: str, read: Callable[[Consumer], int], **settings: Any) -> Side:  # noqa: ANN401 a consumer's
            def run() -> int:
                with Consumer(bootstrap_servers=address, **settings) as consumer:
                    if (count := read(consumer)) != records:
                        raise RuntimeError(f"{name} read {count} of {records} records")
                return count

            return Side(name, partial(rate_of, run))

        raw = [side("replay", _read_records)]
        parsed = [
            side('replay, "json"', _read_records, value_deserializer="json"),
            side("replay, json.loads", _read_records, value_deserializer=json.loads),
            side("replay, value_type", _read_records, value_type=Order),
        ]
        if importlib.util.find_spec("pyarrow") is None:
            _log.warning("skipping replay_arrow, which needs the extra `arrow`")
        else:
            raw.append(side("replay_arrow", _read_batches))
            parsed.append(side("replay_arrow, fields", partial(_read_batches, fields=True)))
        compared = partial(compare, runs=runs, records=records, value_bytes=value_bytes)
        found = {"raw": compared("raw values", raw), "parsed": compared("parsed JSON", parsed)}
        if all(map(importlib.util.find_spec, ("pyarrow", "deltalake"))):
            export = partial(_export, address, workdir / "exported", records)
            forms = ("parquet", "delta")
            sides = [
                Side(
                    f"export, {one}", partial(rate_of, partial(export, one)), cpu_s=_commands_cpu_s
                )
                for one in forms
            ]
            found["exports"] = compared("exports, as whole commands", sides)
        else:
            _log.warning("skipping the exports, which need the extra `delta`")
        return found


def _commands_cpu_s() -> float:
    """Return the CPU seconds of the commands that have ended, which the default leaves out."""
    times = os.times()
    return times.children_user + times.children_system


def _export(address: str, folder: Path, records: int, form: str) -> int:
    """Export with the metadata, which a Delta table always has."""
    folder.mkdir()
    words = ["export", TOPIC, str(folder / "out"), "--format", form, "--metadata", "-b", address]
    done = subprocess.run([*PROGRAM, *words], capture_output=True, text=True, check=False)
    shutil.rmtree(folder)
    if done.returncode or f"exported {records:,} " not in done.stderr:
        raise RuntimeError(f"the export failed: {done.stderr}")
    return records


def _fill(address: str, records: int) -> int:
    """Send the orders, and return the mean size of their values."""
    rng = random.Random(0)  # noqa: S311 not for cryptography
    total_bytes = 0
    with Admin(address) as admin, BatchProducer(address) as producer:
        admin.create_topic(TOPIC, PARTITIONS)
        for number in range(records):
            order = random_order(rng, number)
            value = json.dumps(vars(order))
            total_bytes += len(value)
            producer.send(TOPIC, value, order.customer, {"trace_id": rng.randbytes(8).hex()})
    return total_bytes // records


def _read_records(consumer: Consumer) -> int:
    return sum(record.value is not None for record in consumer.replay(TOPIC))


def _read_batches(consumer: Consumer, *, fields: bool = False) -> int:
    return sum(batch.num_rows for batch in consumer.replay_arrow(TOPIC, fields=fields))
