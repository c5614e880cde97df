"""A steady workload on every partition of a topic, which measures pauses during failovers."""

import itertools
import threading
import time
from collections.abc import Iterable
from types import TracebackType
from typing import Self

from ringlog.client import BatchProducer, Delivery
from ringlog.client.errors import RinglogError
from tests.fixtures import cluster_queries as ask
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

ROUND_INTERVAL_S = 0.02
"""The pause between two rounds, and therefore the resolution of the measured gaps."""


class SteadyLoad:
    """A background producer that sends one record to each partition per round.

    It runs for the duration of a `with` block. It does not wait for acknowledgements between
    rounds, so each partition is measured independently. A failed delivery fails the test.
    """

    def __init__(self, addresses: Iterable[str], topic: str, partitions: int) -> None:
        self._addresses = list(addresses)
        self._topic = topic
        self._partitions = partitions
        self._stop = threading.Event()
        self._sent = 0
        self._begun_s: list[float] = []
        self._acked: list[list[tuple[float, int]]] = [[] for _ in range(partitions)]
        self._errors: list[BaseException] = []
        self._thread = threading.Thread(target=self._guarded, name="steady-load")

    def __enter__(self) -> Self:
        self._thread.start()
        try:
            self.advance()
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._end()
        if error is None:
            assert not self._errors, self._errors[:3]
            assert self._least_acked() == self._sent

    @property
    def rounds(self) -> int:
        """The number of rounds sent so far."""
        return self._sent

    def advance(self, rounds: int = 20) -> None:
        """Wait until `rounds` more rounds have been sent and acknowledged."""
        goal = self._sent + rounds
        until(lambda: self._is_at(goal))

    def gaps_ms(self, since_s: float) -> list[float]:
        """Return the longest gap between two acknowledgements for each partition.

        Only gaps that end after `since_s`, a `time.monotonic` value, are counted.
        """
        return [_longest_ms([row[0] for row in acked], since_s) for acked in self._acked]

    def latencies_ms(self, since_s: float, until_s: float) -> list[float]:
        """Return the latencies of the records sent between two `time.monotonic` values."""
        return [
            1000 * (done_s - self._begun_s[number])
            for acked in self._acked
            for number, (done_s, _) in enumerate(acked)
            if since_s <= self._begun_s[number] < until_s
        ]

    def check_stored(self, addresses: Iterable[str]) -> None:
        """Assert that the topic holds exactly the records sent, in order. Call after the block."""
        found = ask.everything_in(",".join(addresses), self._topic)
        expected = [b"%d" % number for number in range(self._sent)]
        for partition in range(self._partitions):
            came = [record.value for record in found[partition]]
            assert came == expected, f"partition {partition}: {_difference(came, expected)}"

    def _is_at(self, goal: int) -> bool:
        assert not self._errors, self._errors[:3]
        return self._least_acked() >= goal

    def _least_acked(self) -> int:
        return min(map(len, self._acked))

    def _end(self) -> None:
        self._stop.set()
        self._thread.join()

    def _guarded(self) -> None:
        try:
            self._produce()
        except BaseException as error:  # noqa: BLE001  reported on the test's thread
            self._errors.append(error)

    def _produce(self) -> None:
        with BatchProducer(
            self._addresses, linger_ms=0, delivery_timeout_ms=int(WAIT_TIMEOUT_S * 1000)
        ) as producer:
            while not self._stop.wait(ROUND_INTERVAL_S):
                self._begun_s.append(time.monotonic())
                for partition in range(self._partitions):
                    producer.send(
                        self._topic, b"%d" % self._sent, partition=partition
                    ).add_done_callback(self._note)
                self._sent += 1
            producer.flush(WAIT_TIMEOUT_S)

    def _note(self, delivery: Delivery) -> None:
        try:
            stored = delivery.result(0)
        except RinglogError as error:
            self._errors.append(error)
        else:
            self._acked[stored.partition].append((time.monotonic(), stored.offset))


def _longest_ms(times: list[float], since_s: float) -> float:
    pairs = itertools.pairwise(times)
    gaps = [later - earlier for earlier, later in pairs if later > since_s]
    return 1000 * max(gaps, default=0.0)


def _difference(came: list[bytes | None], expected: list[bytes]) -> str:
    """Describe the first difference between two lists of values."""
    for place, (mine, other) in enumerate(zip(came, expected, strict=False)):
        if mine != other:
            return f"at index {place}: {mine!r} instead of {other!r}"
    return f"{len(came)} records instead of {len(expected)}"
