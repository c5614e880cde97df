"""`ringlog bench queue`: run the same queue program on ringlog and on Pulsing.

Each run puts lists of dicts into a new queue with four buckets, or gets them all with a new reader.
Both use their default backend: ringlog's is a broker process that flushes to disk, and Pulsing's is
a list in this process.
"""

import asyncio
import importlib.util
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

import ringlog
from ringlog.client import RinglogError
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.workdir import working_directory

LIST_RECORDS = 1000


def has_pulsing() -> bool:
    """Return True if the `pulsing` package is installed."""
    return importlib.util.find_spec("pulsing") is not None


class _Program:
    """The measured program. `api` is `ringlog.queue` or `pulsing.queue`."""

    def __init__(self, runner: asyncio.Runner, api: object, rows: list[dict[str, Any]]) -> None:
        self._runner = runner
        self._api: Any = api
        self._rows = rows
        self._queues = 0

    def put(self) -> float:
        """Fill a new queue. Return records per second."""
        return self._runner.run(self._put())

    def get(self) -> float:
        """Read the queue that was filled last. Return records per second."""
        return self._runner.run(self._get())

    def put_and_get(self) -> float:
        """Fill a new queue and read it. Return records per second over both steps."""
        return 1 / (1 / self.put() + 1 / self.get())

    async def _put(self) -> float:
        self._queues += 1
        writer = await self._api.write(f"bench-{self._queues}")
        start_s = time.perf_counter()
        for first in range(0, len(self._rows), LIST_RECORDS):
            await writer.put(self._rows[first : first + LIST_RECORDS])
        await writer.flush()
        return len(self._rows) / (time.perf_counter() - start_s)

    async def _get(self) -> float:
        reader = await self._api.read(f"bench-{self._queues}")
        start_s, count = time.perf_counter(), 0
        while count < len(self._rows):
            if not (rows := await reader.get(limit=LIST_RECORDS)):
                raise RinglogError(f"only {count:,} of {len(self._rows):,} records were readable")
            count += len(rows)
        return count / (time.perf_counter() - start_s)


def measure(
    folder: Path | None, *, records: int, value_bytes: int, runs: int
) -> dict[str, Comparison]:
    """Measure `put`, `get` and both together, with dicts that encode to about `value_bytes`."""
    padding = max(0, value_bytes - len(msgspec.msgpack.encode({"id": records, "payload": ""})))
    # Distinct strings, because Pulsing's pickles would hold a repeated one only once.
    rows = [{"id": n, "payload": str(n).zfill(padding)[:padding]} for n in range(records)]
    with ExitStack() as stack:
        data_bytes = 2 * (runs + 1) * records * value_bytes
        workdir = stack.enter_context(working_directory(folder, data_bytes))
        address = stack.enter_context(running_broker(workdir))
        runner = stack.enter_context(asyncio.Runner())
        runner.run(ringlog.init(address))
        stack.callback(lambda: runner.run(ringlog.shutdown()))
        programs = {"ringlog": _Program(runner, ringlog.queue, rows)}
        if has_pulsing():
            import pulsing

            runner.run(pulsing.init(addr="127.0.0.1:0"))
            stack.callback(lambda: runner.run(pulsing.shutdown()))
            programs["Pulsing"] = _Program(runner, pulsing.queue, rows)
        return {
            step: compare(
                f"{step.replace('_', ' ')} in lists of {LIST_RECORDS:,}",
                [Side(name, getattr(program, step)) for name, program in programs.items()],
                runs=runs,
                records=records,
                value_bytes=value_bytes,
            )
            for step in ("put", "get", "put_and_get")
        }
