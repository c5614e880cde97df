"""The redrive group member: mutual exclusion, saved progress and leaving."""

import pytest

from ringlog.client.admin.redrive_member import RedriveMember
from ringlog.client.errors import GroupTaken
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, described
from tests.unit.client.admin_harness import AdminHarness, make_dead_letters


def member(harness: AdminHarness, name: str) -> RedriveMember:
    (dlq,) = harness.run(harness.calls._dead_letter_topics(TOPIC, GROUP))
    return RedriveMember(dlq, name * 32, timeout_ms=10_000, clock=lambda: harness.bench.clock_ms)


def test_second_redrive_is_rejected_until_the_first_is_gone() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 2)
    first, second = member(harness, "a"), member(harness, "b")
    kept = harness.run(first.join({0: 0}))
    assert (kept[0].brought.committed, kept[0].careful_until) == (0, 0)
    with pytest.raises(GroupTaken, match=rf"another redrive .*{GROUP}\.redrive.*30 s"):
        harness.run(second.join({0: 0}))
    harness.run(first.ack(0, [0], 2))
    harness.run(first.leave())
    assert harness.run(second.join({0: 0}))[0].brought.committed == 1
    harness.run(second.leave())
    assert described(harness.bench, f"{GROUP}.redrive").state == "empty"


def test_killed_redrive_leaves_the_offset_it_may_have_reached() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 4)
    first, second = member(harness, "a"), member(harness, "b")
    harness.run(first.join({0: 0}))
    harness.run(first.ack(0, (), 3))
    harness.bench.advance(40_000)
    assert harness.run(second.join({0: 0}))[0].careful_until == 3


def test_member_interrupted_while_joining_leaves_the_group() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 2)
    first = member(harness, "a")
    harness.call_all(next(first.join({0: 0})).requests, timeout_ms=1)
    harness.run(first.leave())
    assert described(harness.bench, f"{GROUP}.redrive").state == "empty"
