"""An ack applies only to its own record, never to an earlier unfinished one."""

import pytest

from tests.fixtures.clients import Clients, make_topic, read

FAST_RETRIES = {"retry_backoff_ms": 1, "retry_backoff_max_ms": 1}


def test_committed_offset_does_not_pass_a_record_in_flight(address: str, clients: Clients) -> None:
    """Ten records are in flight, and all but two are acked before the member leaves."""
    topic = make_topic(address, f"unacked-{clients.kind}", records=10)
    with clients.consumer(address, topic, group_id=topic) as consumer:
        for record in reversed(read(consumer, 10)):
            if record.offset not in {3, 7}:
                assert consumer.ack(record)
    with clients.consumer(address, topic, group_id=topic) as consumer:
        assert consumer.committed(topic, 0) == 3
        assert [record.offset for record in read(consumer, 2)] == [3, 7]


@pytest.mark.parametrize("ack_policy", ["manual", "after"])
def test_acking_later_records_does_not_commit_a_nacked_record(
    address: str, clients: Clients, ack_policy: str
) -> None:
    topic = make_topic(address, f"nacked-{ack_policy}-{clients.kind}", records=3)
    settings = {"group_id": topic, "ack_policy": ack_policy, **FAST_RETRIES}
    with clients.consumer(address, topic, **settings) as consumer:
        (first,) = read(consumer, 1)
        consumer.nack(first, reason="not yet")
        seen = {1: 1}
        while len(seen) < 3 or first.offset not in seen:
            (record,) = read(consumer, 1)
            seen[record.offset] = record.attempt
            consumer.ack(record)
        assert seen == {0: 2, 1: 1, 2: 1}
        consumer.commit()
        assert consumer.committed(topic, 0) == 3
