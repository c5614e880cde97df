"""Compare the rate at which confluent-kafka's share consumers accept a backlog.

The consumers stay in their group between runs, so no measured run includes a join.
"""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from statistics import fmean, median
from typing import Any

from confluent_kafka import ShareConsumer, admin

from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.entrant import Entrant
from ringlog.tools.bench.peers.records import total_value_bytes
from ringlog.tools.bench.process_usage import peak_rss_bytes

TOPIC = "bench"
GROUP = "bench"
WAIT_MS = 20
"""Short, because the last acks of a run wait behind a fetch that finds nothing."""
_COSTS = {
    "server_cpu_us": "Server CPU per record, µs",
    "client_cpu_us": "Client CPU per record, µs",
    "poll_records": "Records per poll",
    "peak_rss_mib": "Server's peak MiB",
}


def measure(
    entrants: Sequence[Entrant], consumers: int, poll_records: int, runs: int
) -> tuple[Comparison, Grid]:
    """Consume the entrants' rows in each run, and return the rates and the costs."""
    rows = entrants[0].rows
    with ExitStack() as stack:
        sides = []
        groups = {}
        for one in entrants:
            group = _Group(stack, one, consumers, poll_records)
            groups[one.broker.name] = group
            one.warm("share consumers", group.exercise)
            sides.append(Side(one.broker.name, group.rate, group.cpu_s))
        found = compare(
            f"a share group of {consumers}",
            sides,
            runs=runs,
            records=len(rows),
            value_bytes=total_value_bytes(rows) // len(rows),
            settings={e.broker.name: e.broker.settings.partition("; offsets")[0] for e in entrants},
        )
    return found, Grid("", _COSTS, {name: group.costs(runs) for name, group in groups.items()})


class _Group:
    """The share consumers of one broker."""

    def __init__(
        self, stack: ExitStack, entrant: Entrant, consumers: int, poll_records: int
    ) -> None:
        self._entrant = entrant
        self._meter = Meter(entrant.server.pid)
        self._polled: list[int] = []
        """The number of records that each consumer has received in this run."""
        self._polls: list[list[int]] = []
        """For each run, the size of each poll that had records."""
        entrant.driver.create_topic(TOPIC)
        settings: dict[str, Any] = {"bootstrap.servers": entrant.server.address, "log_level": 2}
        _start_at_earliest(settings)
        settings |= {
            "group.id": GROUP,
            "fetch.wait.max.ms": WAIT_MS,
            "max.poll.records": poll_records,
        }
        self._consumers: list[Any] = [
            stack.enter_context(closing(ShareConsumer(settings))) for _ in range(consumers)
        ]
        for consumer in self._consumers:
            consumer.subscribe([TOPIC])

    def rate(self) -> float:
        """Produce a backlog, and return the records per second at which it is accepted."""
        entrant = self._entrant
        entrant.driver.produce(TOPIC, entrant.rows, Meter(entrant.server.pid))
        count = len(self._consumers)
        self._polled = [0] * count
        self._polls.append([])
        with ThreadPoolExecutor(count) as pool, self._meter.measuring(len(entrant.rows)):
            size_bytes = sum(pool.map(self._consume, range(count)))
        if size_bytes != total_value_bytes(entrant.rows):
            raise invalid(f"{entrant.broker.name} did not deliver each record once")
        return 1e6 / self._meter.costs[-1].elapsed_us

    def exercise(self) -> int:
        """Run once, and return the number of records."""
        self.rate()
        return len(self._entrant.rows)

    def cpu_s(self) -> float:
        """Return the CPU time that clients and server have used while consuming."""
        cost_us = sum(one.client_cpu_us + one.server_cpu_us for one in self._meter.costs)
        return cost_us * len(self._entrant.rows) / 1e6

    def costs(self, runs: int) -> dict[str, float]:
        """Return the medians of the last runs, and the server's peak memory since its start."""
        costs = self._meter.costs[-runs:]
        return {
            "server_cpu_us": median(one.server_cpu_us for one in costs),
            "client_cpu_us": median(one.client_cpu_us for one in costs),
            "poll_records": median(map(fmean, self._polls[-runs:])),
            "peak_rss_mib": peak_rss_bytes(self._entrant.server.pid) / 2**20,
        }

    def _consume(self, number: int) -> int:
        """Poll until the group has all records, and return the value bytes of this consumer."""
        consumer = self._consumers[number]
        name = self._entrant.broker.name
        size_bytes = 0
        until_s = time.monotonic() + TIMEOUT_S
        while (before := sum(self._polled)) < len(self._entrant.rows):
            records = consumer.poll(WAIT_MS / 1000)  # which accepts those of the last poll
            size_bytes += sum(len(one.value() or b"") for one in records)
            self._polled[number] += len(records)
            if records:
                self._polls[-1].append(len(records))
            if sum(self._polled) > before:
                until_s = time.monotonic() + TIMEOUT_S
            elif time.monotonic() > until_s:
                raise invalid(f"{name} delivered only {before:,} records")
        if any(consumer.commit_sync(TIMEOUT_S).values()):
            raise invalid(f"{name} refused an acknowledgement")
        return size_bytes


def _start_at_earliest(settings: dict[str, Any]) -> None:
    api: Any = admin  # its annotations are incomplete
    entry = api.ConfigEntry(
        "share.auto.offset.reset", "earliest", incremental_operation=api.AlterConfigOpType.SET
    )
    group = api.ConfigResource("group", GROUP, incremental_configs=[entry])
    client = api.AdminClient(settings)
    for future in client.incremental_alter_configs([group]).values():
        future.result(TIMEOUT_S)
