"""`ringlog bench replay`: compare `Consumer.replay` with reading the segment files directly.

The segments are evicted from the page cache before every run. Both programs read the whole log and
build an object for every record. The baseline is a single process that only reads the files, checks
their CRCs and decodes them.
"""

import os
from collections.abc import Callable, Iterable
from pathlib import Path

from ringlog.client import Consumer
from ringlog.tools.bench import baseline_read
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.scenarios.consume import fill, rate_of, segments
from ringlog.tools.bench.scenarios.produce import TOPIC, cap_batch_records
from ringlog.tools.bench.workdir import working_directory


def measure(
    folder: Path | None, *, records: int, value_bytes: int, batch_records: int, runs: int
) -> Comparison:
    """Measure the replay and the baseline alternately, `runs` times each."""
    batch_records = cap_batch_records(batch_records, value_bytes)
    with (
        working_directory(folder, records * value_bytes) as workdir,
        running_broker(workdir) as address,
    ):
        fill(address, TOPIC, value_bytes, records, batch_records)
        files = segments(workdir)

        def cold(read: Callable[[], int]) -> Callable[[], float]:
            def run() -> float:
                evict_from_page_cache(files)
                return rate_of(read)

            return run

        with Consumer(bootstrap_servers=address) as consumer:
            return compare(
                f"one partition, batches of {batch_records:,}, the page cache emptied of it",
                [
                    Side("Consumer.replay", cold(lambda: count(consumer))),
                    Side("read and decode", cold(lambda: baseline_read.read(files))),
                ],
                runs=runs,
                records=records,
                value_bytes=value_bytes,
            )


def count(consumer: Consumer) -> int:
    """Replay the whole topic and return the number of records."""
    return sum(1 for _ in consumer.replay(TOPIC))


def evict_from_page_cache(files: Iterable[Path]) -> None:
    """Flush `files` and evict them from the page cache."""
    for path in files:
        file = os.open(path, os.O_RDONLY)
        try:
            os.fsync(file)  # dirty pages cannot be evicted
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(file)
