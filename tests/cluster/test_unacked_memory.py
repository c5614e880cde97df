"""A coordinator's memory use is bounded when every partition reaches `max_unsettled`.

To print the measurements: `pytest -rP -m long tests/cluster/test_unacked_memory.py`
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
"""The number of records per partition. It is enough for a member to reach `max_unsettled`."""
DAY_MS = 86_400_000
WAIT_TIMEOUT_S = 120

AckPolicy = Callable[[Consumer, Record], object]


def ack_all(consumer: Consumer, record: Record) -> object:
    """Ack every record."""
    return consumer.ack(record)


def ack_every_other(consumer: Consumer, record: Record) -> object:
    """Ack every second record, so that the coordinator tracks one range per skipped record."""
    return record.offset % 2 == 0 or consumer.ack(record)


def fail_every_other(consumer: Consumer, record: Record) -> object:
    """Ack and nack records alternately, so that a pending retry separates the acked ranges."""
    if record.offset % 2:
        return consumer.ack(record)
    return consumer.nack(record, delay_ms=DAY_MS, reason="no good")


def read(broker: CliBroker, group_id: str, policy: AckPolicy, mode: str) -> tuple[float, int]:
    """Consume until delivery stops. Return the broker's memory in MiB and its count of ranges."""
    with (
        Admin(broker.address) as admin,
        Consumer(TOPIC, group_id=group_id, bootstrap_servers=broker.address,
                 ack_timeout_ms=DAY_MS, group_mode=mode) as consumer,
    ):  # fmt: skip

        def is_over() -> bool:
            # `until` pauses for 0.1 s between calls, which is too long for each of 500 polls.
            while records := consumer.poll(0.2, max_records=1_000):
                for record in records:
                    policy(consumer, record)
            rows = admin.describe_group(group_id).partitions
            return len(rows) == PARTITIONS and all(
                row.committed == RECORDS or row.unsettled >= MAX_UNSETTLED for row in rows
            )

        until(is_over, timeout_s=WAIT_TIMEOUT_S)
        kept = sum(row.unsettled for row in admin.describe_group(group_id).partitions)
        return resident({"broker": broker.pid})["broker"], kept


@pytest.mark.long
@pytest.mark.measures_memory
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("policy", "mode", "max_bytes"),
    [(ack_every_other, "ordered", 100), (fail_every_other, "shared", 400)],
)
def test_unacked_records_use_little_coordinator_memory(
    tmp_path: Path, policy: AckPolicy, mode: str, max_bytes: int
) -> None:
    """`max_bytes` is the limit per range: 16 bytes of bounds, plus a retry's reason and time."""
    with CliBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS)
        with BatchProducer(broker.address) as producer:
            for number in range(RECORDS * PARTITIONS):
                producer.send(TOPIC, b"", partition=number % PARTITIONS)
            producer.flush(WAIT_TIMEOUT_S)
        before, _ = read(broker, "nothing-open", ack_all, mode)
        after, kept = read(broker, "every-other", policy, mode)
    print(f"{before:.1f} MiB, then {after:.1f} MiB with {kept} ranges")  # noqa: T201  for -rP
    assert kept >= PARTITIONS * MAX_UNSETTLED
    assert (after - before) * 2**20 <= max_bytes * kept
