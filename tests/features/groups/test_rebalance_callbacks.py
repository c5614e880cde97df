"""Members learn their partitions through `assignment`, `on_assign` and `on_revoke`."""

import time
from pathlib import Path

from ringlog.client import TopicPartition
from tests.fixtures.consumer_group import TIMEOUT_S, TOPIC, broker_with_topic, member, read


def test_callbacks_report_assigned_and_revoked_partitions(tmp_path: Path) -> None:
    events: list[tuple[str, int]] = []
    with broker_with_topic(tmp_path, partitions=2) as address, member(address) as first:
        first.subscribe(
            TOPIC,
            on_assign=lambda which: events.append(("in", len(which))),
            on_revoke=lambda which: events.append(("out", len(which))),
        )
        read(first, lambda _: bool(events))
        with member(address) as second:
            until = time.monotonic() + TIMEOUT_S
            while not (len(first.assignment) == len(second.assignment) == 1):
                assert time.monotonic() < until, (first.assignment, second.assignment)
                first.poll(0.05)
                second.poll(0.05)
            both = first.assignment | second.assignment
            assert both == {TopicPartition(TOPIC, 0), TopicPartition(TOPIC, 1)}
        assert events[0] == ("in", 2)
        assert ("out", 1) in events
