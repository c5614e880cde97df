"""`ringlog bench batches`: throughput against the size of batches.

Owns which sizes, and how much is sent at each; what is compared is what `ringlog bench produce`
compares.
"""

from pathlib import Path

from ringlog.tools.bench import produce
from ringlog.tools.bench.comparison import Comparison
from ringlog.tools.bench.plot import Chart, Line
from ringlog.tools.bench.workdir import check_room

SIZES = (1, 4, 16, 64, 256, 1024, 4096, 16_384)
"""Records per batch, as far as they fit."""

BATCHES = 1000
"""Most batches a run, so that small ones do not take minutes."""


def measure(
    folder: Path | None, *, records: int, value_bytes: int, runs: int
) -> dict[int, Comparison]:
    """`ringlog bench produce` at each of `SIZES`; `records` a run at most."""
    sizes = sorted({produce.fitting(size, value_bytes) for size in SIZES})
    most = max(max(1, min(records // size, BATCHES)) * size for size in sizes)
    check_room(folder, produce.written_bytes(most, value_bytes, runs))  # not after the small ones
    return {
        size: produce.measure(
            folder,
            records=min(records, BATCHES * size),
            value_bytes=value_bytes,
            batch_records=size,
            runs=runs,
        )
        for size in sizes
    }


def chart(found: dict[int, Comparison]) -> Chart:
    """A line for each side."""
    names = [side.name for side in next(iter(found.values())).sides]
    return Chart(
        "Throughput against batch size, flushed before ack",
        "records per batch",
        "records/s",
        [
            Line(name, list(found), [one.sides[place].rates.median for one in found.values()])
            for place, name in enumerate(names)
        ],
    )
