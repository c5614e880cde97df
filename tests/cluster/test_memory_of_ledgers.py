"""What a coordinator keeps of records that nobody settles is bounded: memory at `max_unsettled`.

Print the figures: `pytest -rP -m long tests/cluster/test_memory_of_ledgers.py`
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from ringlog.broker.groups.state.ledger import MAX_UNSETTLED
from ringlog.client import Admin, BatchProducer, Consumer, Record
from tests.cluster.test_memory_over_time import resident
from tests.fixtures.processes import CliBroker
from tests.fixtures.waiting import until

TOPIC = "t"
PARTITIONS = 16
RECORDS = 3 * MAX_UNSETTLED
"""In each partition: more than a member gets before it has to pause."""
DAY_MS = 86_400_000
PATIENCE_S = 120

Verdict = Callable[[Consumer, Record], object]


def settle(consumer: Consumer, record: Record) -> object:
    """Nothing stays open."""
    return consumer.ack(record)


def settle_every_other(consumer: Consumer, record: Record) -> object:
    """As many settled ranges as there are records left out."""
    return record.offset % 2 == 0 or consumer.ack(record)


def fail_every_other(consumer: Consumer, record: Record) -> object:
    """A retry between every two settled ranges."""
    if record.offset % 2:
        return consumer.ack(record)
    return consumer.nack(record, delay_ms=DAY_MS, reason="no good")


def read(broker: CliBroker, group_id: str, verdict: Verdict, mode: str) -> tuple[float, int]:
    """One member takes what it gets: memory of the broker then, and the ranges that it keeps."""
    with (
        Admin(broker.address) as admin,
        Consumer(TOPIC, group_id=group_id, bootstrap_servers=broker.address,
                 ack_timeout_ms=DAY_MS, group_mode=mode) as consumer,
    ):  # fmt: skip

        def is_over() -> bool:
            for record in consumer.poll(0.2, max_records=1_000):
                verdict(consumer, record)
            rows = admin.describe_group(group_id).partitions
            return len(rows) == PARTITIONS and all(
                row.committed == RECORDS or row.unsettled >= MAX_UNSETTLED for row in rows
            )

        until(is_over, patience_s=PATIENCE_S)
        kept = sum(row.unsettled for row in admin.describe_group(group_id).partitions)
        return resident({"broker": broker.pid})["broker"], kept


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("verdict", "mode", "most_bytes"),
    [(settle_every_other, "ordered", 100), (fail_every_other, "shared", 400)],
)
def test_a_member_that_settles_nothing_old_costs_its_coordinator_little(
    tmp_path: Path, verdict: Verdict, mode: str, most_bytes: int
) -> None:
    """`most_bytes` of memory for each range: 16 are its bounds, a retry says why and when too."""
    with CliBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS)
        with BatchProducer(broker.address) as producer:
            for number in range(RECORDS * PARTITIONS):
                producer.send(TOPIC, b"", partition=number % PARTITIONS)
            producer.flush(PATIENCE_S)
        before, _ = read(broker, "nothing-open", settle, mode)
        after, kept = read(broker, "every-other", verdict, mode)
    print(f"{before:.1f} MiB, then {after:.1f} MiB with {kept} ranges")  # noqa: T201  for -rP
    assert kept >= PARTITIONS * MAX_UNSETTLED
    assert (after - before) * 2**20 <= most_bytes * kept
