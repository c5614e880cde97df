"""When topics take turns, on virtual time."""

from types import SimpleNamespace

import pytest

from ringlog.client.group.leases import LeaseBacklog
from ringlog.client.group.topic_turns import TopicTurns


@pytest.mark.parametrize("priority", [(), ("a",)])
def test_slow_calls_that_are_quick_together_take_turns_only_for_a_priority(priority):
    turns = TopicTurns(SimpleNamespace(topics=("a", "b"), priority=priority), LeaseBacklog(), ())
    found = []
    for second, calls_per_ms in enumerate([1, 5, 1]):
        for now_ms in range(1_000 * second, 1_000 * (second + 1)):
            for _ in range(calls_per_ms):
                turns.review(now_ms, is_quick=False)
        found.append(turns.is_active)
    assert found == [True, bool(priority), True]


def test_a_long_backlog_of_busy_keys_is_seldom_requeued():
    backlog = LeaseBacklog()
    for offset in range(20_000):
        record = SimpleNamespace(topic="a", partition=0, offset=offset, attempt=1)
        backlog.prefetched.deferred.add(b"key", record, 0, is_deserialized=False)
    turns = TopicTurns(SimpleNamespace(topics=("a", "b"), priority=()), backlog, ())
    changes = 0
    for now_ms in range(1, 10_000):
        was_active = turns.is_active
        turns.review(now_ms, is_quick=was_active)
        changes += turns.is_active != was_active
    assert 2 <= changes <= 6
