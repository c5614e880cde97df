"""`ringlog bench steady`: the latency and the CPU time of a stream that a group keeps up with.

This process sends at a fixed rate, without waiting for acknowledgements. Each value begins with the
time of its send. The group's one member has its own process, so its CPU time is known.
"""

import multiprocessing
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import cycle, islice
from multiprocessing.connection import Connection
from statistics import median
from typing import Any

from ringlog.tools.bench.baseline_process import serving
from ringlog.tools.bench.comparison import in_turns
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.brokers import Running
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.peers.entrant import Entrant
from ringlog.tools.bench.stats import percentile

SAMPLE_ROWS = 20_000
MIN_PAUSE_S = 0.001
"""At high rates, the records that became due during this pause are sent together."""

_TOPIC = "bench-steady"
_SENT_AT = struct.Struct("d")  # of the monotonic clock, which is the same in all processes
_COLUMNS = {
    "records_per_s": "Sent, records/s",
    "p50_ms": "p50, ms",
    "p99_ms": "p99, ms",
    "member_cpu_us": "Member's CPU, µs a record",
    "broker_cpu_us": "Broker's CPU, µs a record",
}


class _Stream:
    """The producer and the member of one broker."""

    def __init__(self, stack: ExitStack, entrant: Entrant, warm_up_rate: int) -> None:
        self.name = entrant.broker.name
        self._entrant = entrant
        self._warm_up_rate = warm_up_rate
        self._rows = cycle(entrant.rows)
        driver: Any = entrant.driver  # ringlog's or Kafka's
        driver.create_topic(_TOPIC)
        self._send = stack.enter_context(driver.streaming())
        self._member, theirs = map(stack.enter_context, multiprocessing.Pipe())
        title = f"the consumer of {self.name}"
        stack.enter_context(serving(_consume, (entrant.server, theirs), name=title))
        self.exercise()  # the member has joined its group after this
        entrant.warm("a steady stream", self.exercise)

    def exercise(self) -> int:
        self.run(self._warm_up_rate, 1)
        return self._warm_up_rate

    def run(self, rate: int, seconds: int) -> dict[str, float]:
        records = rate * seconds
        _, member_before_s = self._collect(0)
        broker_before_s = self._entrant.server_cpu_s()
        began_s = time.monotonic()
        for number, (value, key, headers) in enumerate(islice(self._rows, records), 1):
            if (early_s := began_s + number / rate - time.monotonic()) > 0:
                time.sleep(max(early_s, MIN_PAUSE_S))
            self._send(_TOPIC, (_SENT_AT.pack(time.monotonic()) + value, key, headers))
        sending_s = time.monotonic() - began_s
        delays_s, member_s = self._collect(records)
        broker_s = self._entrant.server_cpu_s()
        return {
            "records_per_s": records / sending_s,
            "p50_ms": 1000 * percentile(delays_s, 0.5),
            "p99_ms": 1000 * percentile(delays_s, 0.99),
            "member_cpu_us": 1e6 * (member_s - member_before_s) / records,
            "broker_cpu_us": 1e6 * (broker_s - broker_before_s) / records,
        }

    def _collect(self, records: int) -> tuple[list[float], float]:
        """Wait for this many records. Return their delays, and the member's CPU time so far."""
        self._member.send(records)
        if not self._member.poll(TIMEOUT_S):
            raise invalid(f"{self.name} did not deliver all records")
        delays_s, cpu_s = self._member.recv()
        if len(delays_s) != records:
            raise invalid(f"{self.name} delivered {len(delays_s):,} of {records:,} records")
        return delays_s, cpu_s


def measure(entrants: Sequence[Entrant], *, rate: int, seconds: int, runs: int) -> Grid:
    """Return the medians at a hundredth of `rate`, at a tenth, and at `rate` itself."""
    found = {}
    with ExitStack() as stack:
        streams = [_Stream(stack, entrant, rate // 10) for entrant in entrants]
        for each in (rate // 100, rate // 10, rate):
            done = defaultdict(list)
            for _, stream in in_turns(f"{each:,} records/s", streams, runs, warm_up=False):
                done[stream].append(stream.run(each, seconds))
            for stream in streams:
                medians = {field: median(run[field] for run in done[stream]) for field in _COLUMNS}
                found[f"{each:,}/s: {stream.name}"] = medians
    return Grid("From send to handler", _COLUMNS, found)


def _consume(server: Running, parent: Connection) -> None:
    delays_s: list[float] = []

    def handle(value: bytes) -> None:
        delays_s.append(time.monotonic() - _SENT_AT.unpack_from(value)[0])

    def report() -> None:
        while True:
            records = parent.recv()
            while len(delays_s) < records:
                time.sleep(0.01)
            cpu_s = time.process_time()
            reported = delays_s.copy()
            del delays_s[: len(reported)]
            parent.send((reported, cpu_s))

    threading.Thread(target=report, daemon=True).start()
    driver: Any = server.connect(server.address)
    driver.close()  # its idle producers would add to the CPU time
    driver.process(_TOPIC, handle)
