"""`ringlog bench replay`: a cold log through the broker, beside reading and decoding its files.

Owns the method: the page cache is told to forget the segments before every run of either side;
`Consumer.replay` from the first record to the last, as objects, beside one process that does
nothing but read, check and decode the same files.
"""

import os
from collections.abc import Callable, Iterable
from pathlib import Path

from ringlog.client import Consumer
from ringlog.tools.bench import baseline_read
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.consume import fill, rate_of, segments
from ringlog.tools.bench.produce import TOPIC, fitting
from ringlog.tools.bench.workdir import folder_with_room


def measure(
    folder: Path | None, *, records: int, value_bytes: int, batch_records: int, runs: int
) -> Comparison:
    """Both sides `runs` times in turns."""
    batch_records = fitting(batch_records, value_bytes)
    with (
        folder_with_room(folder, records * value_bytes) as place,
        running_broker(place) as address,
    ):
        fill(address, TOPIC, value_bytes, records, batch_records)
        files = segments(place)

        def cold(read: Callable[[], int]) -> Callable[[], float]:
            def run() -> float:
                forget(files)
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
    """Replay everything; gives how many records there were."""
    return sum(1 for _ in consumer.replay(TOPIC))


def forget(files: Iterable[Path]) -> None:
    """Flush `files`, and have the page cache drop what it holds of them."""
    for path in files:
        file = os.open(path, os.O_RDONLY)
        try:
            os.fsync(file)  # what is not on the disk stays
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(file)
