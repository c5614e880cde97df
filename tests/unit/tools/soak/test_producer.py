"""Tests of how the soak producer classifies and journals send outcomes."""

import pytest

from ringlog.client import Delivery
from ringlog.client.errors import DeadlineExceeded, DeliveryUnknown, DiskFull, RinglogError
from ringlog.client.producer.batching.batch import Batch
from ringlog.tools.soak.producer import Outcome, outcome_of, runs_of


def stored(offset: int) -> Outcome:
    return Outcome("stored", offset)


def test_consecutive_matching_outcomes_form_one_run() -> None:
    failed, unknown = Outcome("failed"), Outcome("unknown")
    outcomes = [stored(7), stored(8), stored(10), failed, failed, unknown, stored(11), stored(11)]
    assert runs_of(outcomes) == [
        (0, 2, stored(7)),
        (2, 1, stored(10)),
        (3, 2, failed),
        (5, 1, unknown),
        (6, 1, stored(11)),
        (7, 1, stored(11)),
    ]
    assert runs_of([]) == []


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (DeliveryUnknown("no response"), "unknown"),
        (DeadlineExceeded("never sent"), "failed"),
        (DiskFull("no space"), "failed"),
    ],
)
def test_only_delivery_unknown_counts_as_unknown(error: RinglogError, kind: str) -> None:
    batch = Batch("t", 0, capacity=1, opened_ms=0)
    index = next(iter(batch.slots))
    batch.values[index] = b"v"
    batch.take_columns(1000)
    batch.finish(-1, error)
    assert outcome_of(Delivery(batch, index)) == Outcome(kind)
