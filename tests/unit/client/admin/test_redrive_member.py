"""The redrive group member: mutual exclusion, saved progress and leaving."""

import pytest

from ringlog.client.admin.redrive_member import RedriveMember
from ringlog.client.errors import GroupTaken
from tests.unit.broker.groups.office_bench import GROUP, TOPIC, described
from tests.unit.client.steps_bench import Desk, parked


def member(desk: Desk, name: str) -> RedriveMember:
    (box,) = desk.go(desk.calls._letter_boxes(TOPIC, GROUP))
    return RedriveMember(box, name * 32, timeout_ms=10_000, clock=lambda: desk.bench.clock_ms)


def test_second_redrive_is_rejected_until_the_first_is_gone() -> None:
    desk = Desk()
    parked(desk, 2)
    first, second = member(desk, "a"), member(desk, "b")
    kept = desk.go(first.join({0: 0}))
    assert (kept[0].brought.committed, kept[0].careful_until) == (0, 0)
    with pytest.raises(GroupTaken, match=rf"another redrive .*{GROUP}\.redrive.*30 s"):
        desk.go(second.join({0: 0}))
    assert desk.go(first.settle(0, [0], 2)) is False
    desk.go(first.leave())
    assert desk.go(second.join({0: 0}))[0].brought.committed == 1
    desk.go(second.leave())
    assert described(desk.bench, f"{GROUP}.redrive").state == "empty"


def test_killed_redrive_leaves_the_offset_it_may_have_reached() -> None:
    desk = Desk()
    parked(desk, 4)
    first, second = member(desk, "a"), member(desk, "b")
    desk.go(first.join({0: 0}))
    desk.go(first.settle(0, (), 3))
    desk.bench.advance(40_000)
    assert desk.go(second.join({0: 0}))[0].careful_until == 3


def test_member_interrupted_while_joining_leaves_the_group() -> None:
    desk = Desk()
    parked(desk, 2)
    first = member(desk, "a")
    desk.call_all(next(first.join({0: 0})).questions, timeout_ms=1)
    desk.go(first.leave())
    assert described(desk.bench, f"{GROUP}.redrive").state == "empty"
