"""The slowest group of a partition is right after any commands, and rarely needs a scan."""

import random

import pytest

from ringlog.broker.groups.slowest_groups import _kept_or_new, _scan
from ringlog.broker.groups.state.commands import (
    GroupDeleted,
    GroupEmptied,
    GroupMade,
    OffsetCommitted,
    Parked,
    ParkingStarted,
    TopicNamed,
)
from ringlog.broker.groups.state.group import Groups
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.protocol.retention import DuePartition

UUID = bytes(range(16))


def commit(groups, name, offset):
    if groups.outline(name) is None:
        for command in (GroupMade(Settings()), TopicNamed(UUID, "t"), GroupEmptied(1)):
            groups.apply(name, command)
    groups.apply(name, OffsetCommitted(UUID, 0, offset, -1, ""))


def ask(groups, due_end):
    """Return the answer, and the number of groups that were visited for it."""
    row = _kept_or_new(groups, DuePartition("t", UUID, 0, due_end))
    return row, len(list(_scan(groups, [] if row.is_complete else [row])))


@pytest.mark.parametrize("seed", range(5))
def test_the_answer_matches_a_model(seed):
    rng = random.Random(seed)
    groups = Groups(lambda: 2)
    offsets = {}
    for _ in range(500):
        name, choice = rng.choice("abcde"), rng.random()
        if choice < 0.1:
            groups.apply(name, GroupDeleted())
            offsets.pop(name, None)
        elif choice < 0.3:
            groups.pack(name)
        else:
            offsets[name] = rng.randrange(100)
            commit(groups, name, offsets[name])
        due_end = rng.randrange(100)
        row, _ = ask(groups, due_end)
        assert min(row.finished_below, due_end) == min([due_end, *offsets.values()])
        assert row.finished_below >= due_end or offsets[row.group_id] == row.finished_below


@pytest.mark.parametrize("slow_offset", [5, 10_000])
def test_routine_questions_visit_no_group(slow_offset):
    groups = Groups()
    for number in range(200):
        commit(groups, f"g{number}", 10_000)
    commit(groups, "slow", slow_offset)
    assert ask(groups, 100)[1] == 201
    for minute in range(1, 50):
        commit(groups, f"g{minute}", 10_000 + minute)
        commit(groups, "slow", slow_offset + minute)
        assert ask(groups, 100 + minute)[1] == 0


def test_a_record_is_held_until_its_dead_letter_is_stored():
    groups = Groups()
    commit(groups, "g", 0)
    groups.apply("g", ParkingStarted(UUID, 0, [3, 4], 1, "bad", "member", 0))
    commit(groups, "g", 10)
    assert ask(groups, 100)[0].finished_below == 3
    groups.apply("g", Parked(UUID, 0, 3))
    assert ask(groups, 100)[0].finished_below == 10
