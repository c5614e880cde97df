"""`ringlog bench overload`: how many sends are confirmed in time as the offered load grows.

Calls arrive at a fixed rate whatever happens to earlier ones, as the requests of a web site do. The
broker gets the CPU time that `CAPACITY` single-record requests a second need, so that the overload
is the same on any machine, and one process can offer it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, RinglogError
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.cpu_limit import cpu_limit
from ringlog.tools.bench.machine import with_load_average
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.stats import percentile
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

DISK_BYTES = 64 << 20
"""Room for the journal and the few small records."""
CAPACITY = 100
RATES = (50, 100, 200, 400, 800)
SPIKE_RATE = 800
SPIKE_S = 4
RETRIES = 3
TIMEOUT_S = 2
PATIENT_S = 60
CALIBRATION_ROUNDS = 20
COLUMNS = {
    "offered": "Offered/s",
    "confirmed": "Confirmed/s",
    "percent": "Confirmed, %",
    "median_ms": "Their median, ms",
}

Send = Callable[..., Awaitable[object]]
"""A producer's `send_and_wait`."""


def measure(
    folder: Path | None, *, producers: int, partitions: int, seconds: int, threads: bool
) -> dict[str, Grid]:
    """Offer each of the `RATES` for `seconds`, and then a spike whose callers retry."""

    async def run(broker: BrokerProcess) -> Grid:
        async with AsyncExitStack() as stack:
            sends = await _open_producers(stack, broker.address, producers, threads=threads)
            cores = CAPACITY * await _cpu_s_per_request(broker, sends)
            rows = {}
            for rate in RATES:
                with cpu_limit(broker, cores):
                    rows[f"{rate / CAPACITY:g} x capacity"] = await _offer(sends, rate, seconds)
                await _send_from_each(sends, 0)  # waits for the backlog
            with cpu_limit(broker, cores):
                rows |= await _spike(sends, seconds)
        title = (
            f"send_and_wait(timeout={TIMEOUT_S}) from {producers} producers with "
            f"{'threads' if threads else 'asyncio'} to {partitions} partitions; the broker has "
            f"{cores:.3f} cores"
        )
        return Grid(with_load_average(title), COLUMNS, rows)

    with (
        working_directory(folder, DISK_BYTES) as workdir,
        running_process(BrokerProcess(workdir)) as broker,
    ):
        with Admin(broker.address) as admin:
            admin.create_topic(TOPIC, partitions)
        return {"overload": asyncio.run(run(broker))}


async def _open_producers(
    stack: AsyncExitStack, address: str, count: int, *, threads: bool
) -> list[Send]:
    if not threads:
        opened = [
            await stack.enter_async_context(AsyncBatchProducer(address)) for _ in range(count)
        ]
        return [producer.send_and_wait for producer in opened]
    producers = [stack.enter_context(BatchProducer(address)) for _ in range(count)]
    pool = stack.enter_context(ThreadPoolExecutor(SPIKE_RATE * SPIKE_S))

    def on_thread(
        call: Callable[..., object], *args: object, **options: object
    ) -> Awaitable[object]:
        return asyncio.wrap_future(pool.submit(call, *args, **options))

    return [partial(on_thread, producer.send_and_wait) for producer in producers]


async def _send_from_each(sends: Sequence[Send], number: int) -> None:
    calls = [
        send(TOPIC, b"order", key=f"{number}-{index}", timeout=PATIENT_S)
        for index, send in enumerate(sends)
    ]
    await asyncio.gather(*calls)


async def _cpu_s_per_request(broker: BrokerProcess, sends: Sequence[Send]) -> float:
    await _send_from_each(sends, 0)
    before_s = usage_of(broker.pid).cpu_s
    for number in range(CALIBRATION_ROUNDS):
        await _send_from_each(sends, number)
    return (usage_of(broker.pid).cpu_s - before_s) / (CALIBRATION_ROUNDS * len(sends))


async def _spike(sends: Sequence[Send], seconds: int) -> dict[str, dict[str, float]]:
    spike_s = min(SPIKE_S, seconds)
    spike, after, later = await asyncio.gather(
        _offer(sends, SPIKE_RATE, spike_s, RETRIES),
        _offer(sends, RATES[0], seconds, RETRIES, delay_s=spike_s),
        _offer(sends, RATES[0], seconds, RETRIES, delay_s=spike_s + seconds),
    )
    return {
        f"a spike of {spike_s} s, with {RETRIES} retries": spike,
        f"the next {seconds} s": after,
        f"the {seconds} s after those": later,
    }


async def _offer(
    sends: Sequence[Send], rate: int, seconds: int, retries: int = 0, *, delay_s: int = 0
) -> dict[str, float]:
    """Make `rate` calls a second, and return a row of the table."""
    waits_s: list[float] = []

    async def call(number: int, due_s: float) -> None:
        for _ in range(1 + retries):
            try:
                await sends[number % len(sends)](
                    TOPIC, b"order", key=str(number), timeout=TIMEOUT_S
                )
            except RinglogError:
                continue
            waits_s.append(time.monotonic() - due_s)
            return

    calls = rate * seconds
    began_s = time.monotonic() + delay_s
    async with asyncio.TaskGroup() as tasks:
        for number in range(calls):
            due_s = began_s + number / rate
            await asyncio.sleep(due_s - time.monotonic())
            tasks.create_task(call(number, due_s))
        took_s = max(seconds, time.monotonic() - began_s)  # longer if this process lacks CPU
    row = {
        "offered": calls / took_s,
        "confirmed": len(waits_s) / took_s,
        "percent": 100 * len(waits_s) / calls,
    }
    if waits_s:
        row["median_ms"] = 1000 * percentile(waits_s, 0.5)
    return row
