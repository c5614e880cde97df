"""`ringlog bench batches`: run the produce benchmark at a range of batch sizes."""

from pathlib import Path

from ringlog.tools.bench import produce
from ringlog.tools.bench.comparison import Comparison
from ringlog.tools.bench.plot import Chart, Line
from ringlog.tools.bench.workdir import check_room

SIZES = (1, 4, 16, 64, 256, 1024, 4096, 16_384)
"""Batch sizes to measure, in records. They are capped at what fits into a producer batch."""

BATCHES = 1000
"""Maximum number of batches per run, so that small batch sizes do not take minutes."""


def measure(
    folder: Path | None, *, records: int, value_bytes: int, runs: int
) -> dict[int, Comparison]:
    """Run the produce benchmark at each of `SIZES`, with at most `records` records per run."""
    sizes = sorted({produce.fitting(size, value_bytes) for size in SIZES})
    most = max(max(1, min(records // size, BATCHES)) * size for size in sizes)
    check_room(folder, produce.written_bytes(most, value_bytes, runs))  # fail before any run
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
    """Return a chart of throughput by batch size, with one line per compared program."""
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
