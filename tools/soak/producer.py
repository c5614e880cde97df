"""A producer that sends numbered records at a steady rate and journals their outcomes.

Each record is journaled before it is sent, and its outcome after the response has arrived. A record
counts as `failed` only if the error guarantees that it was not stored. The number of unacknowledged
records is limited, so sending pauses while the cluster does not respond.
"""

import itertools
import time
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from ringlog.client import BatchProducer, Delivery
from ringlog.client.errors import DeliveryUnknown, RinglogError
from ringlog.tools.history.journal import RecordId, value_of
from ringlog.tools.soak.load import Client
from ringlog.tools.soak.worker import Worker

TICK_S = 0.02
MAX_IN_FLIGHT_S = 5
"""Limit on unacknowledged records, in seconds of sending at the configured rate."""


class Outcome(NamedTuple):
    """The outcome of one send. `kind` is the journal event: stored, failed or unknown."""

    kind: str
    offset: int = -1


class Burst(NamedTuple):
    """Consecutively numbered records that were sent together to one partition."""

    partition: int
    first: int
    deliveries: Sequence[Delivery]
    sent_s: float


def outcome_of(delivery: Delivery) -> Outcome:
    """Return the outcome of a completed delivery."""
    error = delivery.exception(0)
    if error is None:
        return Outcome("stored", delivery.result(0).offset)
    return Outcome("unknown" if isinstance(error, DeliveryUnknown) else "failed")


def runs_of(outcomes: Sequence[Outcome]) -> list[tuple[int, int, Outcome]]:
    """Group consecutive matching outcomes into runs of (first index, count, first outcome)."""
    runs: list[tuple[int, int, Outcome]] = []
    for index, outcome in enumerate(outcomes):
        if runs:
            first, count, begin = runs[-1]
            expected = begin.offset + count if begin.offset >= 0 else -1
            if outcome == Outcome(begin.kind, expected):
                runs[-1] = (first, count + 1, begin)
                continue
        runs.append((index, 1, outcome))
    return runs


class VerifiableProducer(Worker):
    """Sends records at a steady rate until stopped, then waits for all outstanding deliveries."""

    def __init__(self, client: Client) -> None:
        super().__init__(client)
        load = client.load
        self._rate = load.records_per_second / load.producers
        self._next = [0] * client.partitions
        self._in_flight: list[deque[Burst]] = [deque() for _ in range(client.partitions)]
        self._in_flight_records = 0
        self.acknowledged = 0
        """Number of records acknowledged so far."""
        self.last_acked_send_s = [0.0] * client.partitions
        """Monotonic send time of the newest acknowledged record, by partition."""
        self.slowest_s = 0.0
        """Longest time in seconds from a send to its acknowledgement."""

    def _run(self) -> None:
        load = self.client.load
        with BatchProducer(
            load.bootstrap_servers,
            client_id=self.client.name,
            raise_on_failure=False,
            linger_ms=5,
            max_block_ms=load.delivery_timeout_ms,
            delivery_timeout_ms=load.delivery_timeout_ms,
        ) as producer:
            partitions = itertools.cycle(range(self.client.partitions))
            due, last_s = 0.0, time.monotonic()
            while not self._stop.wait(TICK_S):
                now_s = time.monotonic()
                # Cap the backlog at one second of records, to avoid a flood after an outage.
                due = min(due + (now_s - last_s) * self._rate, max(1.0, self._rate))
                last_s = now_s
                if self._in_flight_records < max(1.0, MAX_IN_FLIGHT_S * self._rate) and due >= 1:
                    self._send(producer, next(partitions), int(due))
                    due -= int(due)
                self._journal_completed(wait=False)
            self._journal_completed(wait=True)

    def _send(self, producer: BatchProducer, partition: int, count: int) -> None:
        client = self.client
        first = self._next[partition]
        self._next[partition] += count
        client.journal.add("send", client.name, partition, first, count)
        deliveries: list[Delivery] = []
        try:
            for number in range(first, first + count):
                value = value_of(RecordId(client.name, partition, number), client.load.value_bytes)
                deliveries.append(producer.send(client.load.topic, value, partition=partition))
        except RinglogError as error:  # the producer did not accept the record
            taken = len(deliveries)
            client.journal.add("note", f"{client.name}: {error}")
            client.journal.add("failed", client.name, partition, first + taken, count - taken)
        if deliveries:
            self._in_flight_records += len(deliveries)
            self._in_flight[partition].append(Burst(partition, first, deliveries, time.monotonic()))

    def _journal_completed(self, *, wait: bool) -> None:
        """Journal the outcomes of completed deliveries. With `wait`, wait for all of them."""
        for waiting in self._in_flight:
            while waiting and (wait or all(one.done() for one in waiting[0].deliveries)):
                burst = waiting.popleft()
                for delivery in burst.deliveries:
                    delivery.exception()
                self._journal_burst(burst)

    def _journal_burst(self, burst: Burst) -> None:
        name, journal = self.client.name, self.client.journal
        self._in_flight_records -= len(burst.deliveries)
        for index, count, outcome in runs_of([outcome_of(each) for each in burst.deliveries]):
            what = (name, burst.partition, burst.first + index, count)
            if outcome.kind != "stored":
                journal.add(outcome.kind, *what)
                continue
            journal.add("stored", *what, outcome.offset)
            self.acknowledged += count
            self.last_acked_send_s[burst.partition] = burst.sent_s
            self.slowest_s = max(self.slowest_s, time.monotonic() - burst.sent_s)
