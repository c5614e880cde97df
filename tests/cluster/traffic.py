"""A background producer and consumer that run while a test disrupts ZooKeeper."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Self

from ringlog.client import BatchProducer, Consumer, TopicPartition
from tests.fixtures.clusters import PARTITIONS
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


class Traffic:
    """One producer and one consumer that run for the duration of a `with` block.

    In each round, the producer sends one record to each partition and waits for the
    acknowledgements. The test fails if a delivery fails, or unless every record is consumed exactly
    once and in order.
    """

    def __init__(self, addresses: Iterable[str], topic: str = "orders") -> None:
        self._addresses = list(addresses)
        self._topic = topic
        self._stop = threading.Event()
        self._ended = threading.Event()
        self._sent = 0
        self._acked = 0
        self._read: dict[int, list[bytes]] = defaultdict(list)
        self._errors: list[BaseException] = []
        self.longest_ms = 0.0
        """The duration of the slowest round."""
        self._threads = [
            threading.Thread(target=self._guarded, args=(run,), name=name)
            for run, name in ((self._produce, "traffic-out"), (self._consume, "traffic-in"))
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        self.advance(1)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        producer, consumer = self._threads
        try:
            self._stop.set()
            producer.join()
            if error is None:
                self._check()
        finally:
            self._ended.set()
            consumer.join()

    def advance(self, rounds: int = 20) -> None:
        """Wait until `rounds` more rounds have been produced and consumed."""
        goal = self._sent + rounds
        until(lambda: self._is_at(goal))

    def run_for(self, duration_ms: int) -> None:
        """Wait for further rounds until at least `duration_ms` has passed."""
        end_s = time.monotonic() + duration_ms / 1000
        while time.monotonic() < end_s:
            self.advance(1)

    def _is_at(self, goal: int) -> bool:
        assert not self._errors, self._errors
        lengths = [len(self._read[partition]) for partition in range(PARTITIONS)]
        return self._acked >= goal and min(lengths) >= goal

    def _check(self) -> None:
        until(lambda: self._is_at(self._acked))
        for read in self._read.values():
            assert read == [b"%d" % number for number in range(len(read))]

    def _guarded(self, run: Callable[[], None]) -> None:
        try:
            run()
        except BaseException as error:  # noqa: BLE001  reported on the test's thread
            self._errors.append(error)

    def _produce(self) -> None:
        with BatchProducer(self._addresses, delivery_timeout_ms=20_000) as producer:
            while not self._stop.wait(0.005):  # leave some CPU time for the brokers
                began_s = time.monotonic()
                value = b"%d" % self._sent
                self._sent += 1
                deliveries = [
                    producer.send(self._topic, value, partition=partition)
                    for partition in range(PARTITIONS)
                ]
                for delivery in deliveries:
                    delivery.result(WAIT_TIMEOUT_S)
                self._acked += 1
                self.longest_ms = max(self.longest_ms, (time.monotonic() - began_s) * 1000)

    def _consume(self) -> None:
        with Consumer(bootstrap_servers=self._addresses, auto_offset_reset="earliest") as consumer:
            consumer.assign([TopicPartition(self._topic, n) for n in range(PARTITIONS)])
            while not self._ended.is_set():
                for record in consumer.poll(0.2):
                    if record.value.isdigit():  # skip the records of other producers
                        self._read[record.partition].append(record.value)
