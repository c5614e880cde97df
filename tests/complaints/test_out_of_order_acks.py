"""Rows 10 and 11: an ack speaks for its own record, never for one before it that is not done."""

import pytest

from tests.fixtures.clients import Clients, make_topic, read

SOON = {"retry_backoff_ms": 1, "retry_backoff_max_ms": 1}


def test_c10_what_is_still_in_work_is_not_committed_past(address: str, clients: Clients) -> None:
    """Ten records handled at once; all but two are done when the member goes."""
    topic = make_topic(address, f"c10-{clients.kind}", records=10)
    with clients.consumer(address, topic, group_id=topic) as consumer:
        for record in reversed(read(consumer, 10)):
            if record.offset not in {3, 7}:
                assert consumer.ack(record)
    with clients.consumer(address, topic, group_id=topic) as consumer:
        assert consumer.committed(topic, 0) == 3
        assert [record.offset for record in read(consumer, 2)] == [3, 7]


@pytest.mark.parametrize("ack_policy", ["manual", "after"])
def test_c11_a_success_does_not_commit_over_a_failure(
    address: str, clients: Clients, ack_policy: str
) -> None:
    topic = make_topic(address, f"c11-{ack_policy}-{clients.kind}", records=3)
    settings = {"group_id": topic, "ack_policy": ack_policy, **SOON}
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
