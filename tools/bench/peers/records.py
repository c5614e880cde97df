"""The records that the benchmarks send. They are the same in every run."""

import random
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import Any

from ringlog.client.errors import RinglogError

Row = tuple[bytes, bytes | None, dict[str, str] | None]
"""A record's value, key and headers."""

MAX_LINES = 20_000
"""Lines to generate, or to read from each log file."""
MAX_LINE_BYTES = 64 << 10
"""Longer log lines are cut, so that every broker accepts them."""

_SERVICES = ("api", "auth", "billing", "checkout", "inventory", "mailer", "scheduler", "search")
_LEVELS = ("INFO", "INFO", "INFO", "INFO", "DEBUG", "WARN", "ERROR")
_MESSAGES = (
    "cache miss for session {token}",
    "connection from 10.4.{small}.17:{number} closed after {small} requests",
    (
        "GET /v2/accounts/{number}/orders?page={small} status=200 bytes={number} "
        'agent="Mozilla/5.0 (X11; Linux x86_64)" request_id={token}'
    ),
    "stored block {token} of {number} bytes in /var/lib/data/volume-{small}/current",
    (
        "retrying job {number} in {small} ms: the upstream service did not answer in time "
        "(attempt 2 of 5, queue=default, worker=worker-{small}, idempotency_key={token})"
    ),
)


def real(count: int, logs: Path | None = None) -> list[Row]:
    """Return records with a log line as the value, a key of varying length and a trace header.

    The lines come from the `*.log` files in `logs`, or else from a generator.
    """
    rng = random.Random(0)  # noqa: S311 not for cryptography
    lines = list(_generated_lines(rng)) if logs is None else _lines_in(logs)
    return [
        (
            line,
            f"{rng.choice(_SERVICES)}-{rng.randrange(10 ** rng.randint(2, 18))}".encode(),
            {"trace_id": rng.randbytes(16).hex()},
        )
        for line in rng.choices(lines, k=count)
    ]


def bare(count: int, value_bytes: int) -> list[Row]:
    """Return records with random values of one length, and no key or header."""
    rng = random.Random(0)  # noqa: S311 not for cryptography
    distinct = min(count, max(1, (16 << 20) // max(1, value_bytes)))
    rows: list[Row] = [(rng.randbytes(value_bytes), None, None) for _ in range(distinct)]
    return list(islice(cycle(rows), count))


def as_events(rows: Sequence[Row]) -> list[dict[str, Any]]:
    """Return a JSON object with seven fields for each row. Its `host` is the row's key."""
    return [_event(number, line, key or b"") for number, (line, key, _) in enumerate(rows)]


def _event(number: int, line: bytes, key: bytes) -> dict[str, object]:
    return {
        "id": number,
        "host": key.decode(),
        "level": "INFO",
        "took": number % 977 / 8,
        "ok": True,
        "tags": ["web", "eu"],
        "line": line.decode(errors="replace"),
    }


def total_value_bytes(rows: Sequence[Row]) -> int:
    """Return the size of all values."""
    return sum(len(value) for value, _, _ in rows)


def _lines_in(folder: Path) -> list[bytes]:
    lines: list[bytes] = []
    for path in sorted(filter(Path.is_file, folder.glob("*.log"))):
        with path.open("rb") as file:
            lines += filter(
                None, (line.rstrip()[:MAX_LINE_BYTES] for line in islice(file, MAX_LINES))
            )
    if not lines:
        raise RinglogError(
            f"{folder} has no *.log file with any lines",
            hint="choose another directory, or leave out --logs to use generated lines",
        )
    return lines


def _generated_lines(rng: random.Random) -> Iterator[bytes]:
    for index in range(MAX_LINES):
        message = rng.choice(_MESSAGES).format(
            token=rng.randbytes(12).hex(), small=rng.randrange(250), number=rng.randrange(65_536)
        )
        clock = f"09:{index // 600:02}:{index // 10 % 60:02}.{rng.randrange(1000):03}"
        source = f"{rng.choice(_SERVICES)}[{rng.randrange(32_768)}]"
        yield f"2025-03-14T{clock}Z {rng.choice(_LEVELS)} {source} {message}".encode()
