"""`ringlog bench batches`: run the produce benchmark at a range of batch sizes."""

from pathlib import Path

from ringlog.tools.bench.comparison import Comparison
from ringlog.tools.bench.plot import Chart, Line
from ringlog.tools.bench.scenarios import produce
from ringlog.tools.bench.workdir import check_free_space

SIZES = (1, 4, 16, 64, 256, 1024, 4096, 16_384)
"""Batch sizes to measure, in records. They are capped at what fits into a producer batch."""

MAX_BATCHES = 1000
"""Maximum number of batches per run, so that small batch sizes do not take minutes."""


def measure(
    folder: Path | None, *, records: int, value_bytes: int, runs: int
) -> dict[int, Comparison]:
    """Run the produce benchmark at each of `SIZES`, with at most `records` records per run."""
    sizes = sorted({produce.cap_batch_records(size, value_bytes) for size in SIZES})
    max_records = max(max(1, min(records // size, MAX_BATCHES)) * size for size in sizes)
    check_free_space(
        folder, produce.written_bytes(max_records, value_bytes, runs)
    )  # fail before any run
    return {
        size: produce.measure(
            folder,
            records=min(records, MAX_BATCHES * size),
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
            Line(name, list(found), [one.sides[index].rates.median for one in found.values()])
            for index, name in enumerate(names)
        ],
    )
