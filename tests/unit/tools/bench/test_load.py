"""Tests of the load benchmark's send schedule and its check that all records were stored."""

from itertools import pairwise
from typing import cast
from unittest.mock import Mock

import pytest

from ringlog.client import BatchProducer, Delivery
from ringlog.client.errors import RinglogError
from ringlog.tools.bench.scenarios.load import schedule, send_at
from ringlog.tools.bench.scenarios.produce import send_all


@pytest.mark.parametrize(
    ("rate", "length_s", "counts"),
    [(100, 0.5, [1] * 50), (1000, 0.05, [1] * 50), (2500, 0.008, [2, 3, 3, 2] * 2)],
)
def test_sends_are_scheduled_evenly(rate: int, length_s: float, counts: list[int]) -> None:
    found = list(schedule(rate, length_s))
    assert [count for _, count in found] == counts
    steps = [later - earlier for (earlier, _), (later, _) in pairwise(found)]
    assert steps == pytest.approx([length_s / len(counts)] * (len(counts) - 1))


class _Producer:
    """A fake producer that completes each send immediately and fails the record at `failing`."""

    def __init__(self, failing: int) -> None:
        self._failing, self._sent = failing, 0

    def send(self, _topic: str, _value: bytes) -> Delivery:
        number, self._sent = self._sent, self._sent + 1
        batch = Mock(done=True, owner=None, add_callback=lambda call: call())
        batch.error_of.return_value = (
            RinglogError("no", hint="") if number == self._failing else None
        )
        batch.offset_of.return_value = number - (number > self._failing)
        return Delivery(batch, 0)

    def flush(self, _timeout: float) -> None:
        pass


@pytest.mark.parametrize("failing", range(6))
def test_any_failed_delivery_fails_the_run(failing: int) -> None:
    with pytest.raises(RinglogError, match=r"^no|1 of 6 records were not stored"):
        send_at(cast("BatchProducer", _Producer(failing)), b"", 2000, 0.003)
    with pytest.raises(RinglogError, match=r"^no|1 of 6 records were not stored"):
        send_all(cast("BatchProducer", _Producer(failing)), b"", 6)
    assert len(send_at(cast("BatchProducer", _Producer(6)), b"", 2000, 0.003).latencies_s) == 3
