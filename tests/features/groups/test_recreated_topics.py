"""A topic is deleted and recreated while a member has records of the old topic in flight."""

from pathlib import Path

import pytest

from ringlog.client import Admin, TopicPartition
from ringlog.client.errors import FencedMember
from tests.fixtures.clients import fill
from tests.fixtures.consumer_group import TIMEOUT_S, TOPIC, broker_with_topic, member

ZERO = TopicPartition(TOPIC, 0)


def test_commit_of_old_offsets_does_not_skip_records_of_the_new_topic(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=5) as address, member(address) as consumer:
        old = [consumer.poll(TIMEOUT_S, 1)[0] for _ in range(5)]
        with Admin(address) as admin:
            admin.delete_topic(TOPIC)
            admin.create_topic(TOPIC)
        fill(address, TOPIC, 8)
        (first,) = consumer.poll(TIMEOUT_S, 1)
        with pytest.raises(FencedMember, match="deleted and recreated"):
            consumer.commit({ZERO: old[-1].offset + 1})
        consumer.commit({ZERO: first.offset + 1})
        assert consumer.committed(TOPIC, 0) == 1
        consumer.seek(TOPIC, 0, 4)
        consumer.commit({ZERO: 4})
        assert consumer.committed(TOPIC, 0) == 4, "on purpose"
