"""`ringlog bench time-ranges`: compare exact replays of ordered records with replays by position.

An exact replay also has the leader search the rest of the log for late records. The leader
remembers what it has read, so the first search is reported by itself.
"""

import time
from functools import partial
from pathlib import Path

from ringlog.client import Consumer
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.scenarios.consume import fill, rate_of
from ringlog.tools.bench.scenarios.produce import TOPIC, cap_batch_records
from ringlog.tools.bench.workdir import working_directory

RANGES = {"the first tenth": (0.0, 0.1), "all but the last hundredth": (0.0, 0.99)}


def measure(
    folder: Path | None, *, records: int, value_bytes: int, batch_records: int, runs: int
) -> dict[str, Comparison]:
    """Measure each of `RANGES` both ways, `runs` times each."""
    with (
        working_directory(folder, records * value_bytes) as workdir,
        running_broker(workdir) as address,
        Consumer(bootstrap_servers=address) as consumer,
    ):
        fill(address, TOPIC, value_bytes, records, cap_batch_records(batch_records, value_bytes))
        found = {}
        for name, shares in RANGES.items():
            since_ms, until_ms = (_time_at(consumer, int(one * records)) for one in shares)
            read = partial(_count, consumer, since_ms, until_ms + 1)
            began_s = time.perf_counter()
            count = read(exact=True)
            found[name] = compare(
                f"{name} of one partition; the first exact replay took "
                f"{time.perf_counter() - began_s:.2f} s",
                [
                    Side("exact", partial(rate_of, partial(read, exact=True))),
                    Side("by position", partial(rate_of, partial(read, exact=False))),
                ],
                runs=runs,
                records=count,
                value_bytes=value_bytes,
            )
        return found


def _time_at(consumer: Consumer, offset: int) -> int:
    (record,) = consumer.replay(TOPIC, {0: offset}, {0: offset + 1})
    return record.timestamp


def _count(consumer: Consumer, since_ms: int, until_ms: int, *, exact: bool) -> int:
    records = consumer.replay(TOPIC, since_ms, until_ms, exact=exact, require_complete=exact)
    return sum(1 for _ in records)
