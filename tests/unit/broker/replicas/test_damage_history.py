"""Damage is remembered for a month, over restarts, also where other replicas have made it good."""

import errno

import pytest

from ringlog.broker.replicas.damage_history import KEPT, KEPT_MS, STATE_NAME, DamageNotes
from ringlog.client.protocol import messages as m
from ringlog.storage.errors import DamagedState
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.disk.files import Call
from tests.faults.brokers import FIRST, Brokers, served
from tests.unit.broker.core_bench import Bench


def told(bench: Bench) -> m.DescribeBrokerResponse:
    return bench.ask(m.ApiKey.DESCRIBE_BROKER, m.DescribeBrokerRequest(), m.DescribeBrokerResponse)


def notes_of(bench: Bench) -> DamageNotes:
    return bench.core.partitions.damage_notes


def add(bench: Bench, text: str) -> None:
    notes_of(bench).add(TopicPartition("t", 0), DamagedState(text, path="raft-log"))


def test_damage_that_was_made_good_is_told_also_after_a_restart() -> None:
    brokers = Brokers()
    brokers.kill(3)
    brokers.flip(3, FIRST, 5_000)
    brokers.come_back(3)
    for _ in range(2):
        answer = told(brokers.bench(3))
        assert answer.damaged == []
        (met,) = answer.damage_met
        assert met.partition == "t-0"
        assert FIRST in met.cause
        brokers.kill(3)
        brokers.start(3)
        brokers.until(lambda: brokers.is_whole(3))
    assert told(brokers.bench(1)).damage_met == ()


def test_a_replica_that_is_given_up_on_demand_was_not_damaged() -> None:
    brokers = Brokers()
    brokers.refetch(3)
    assert brokers.renewed(3) == 1
    assert told(brokers.bench(3)).damage_met == ()
    assert brokers.bench(3).core.metrics.damaged_partitions == 0


def test_what_nobody_has_made_good_is_remembered_too() -> None:
    brokers = Brokers()
    for number in (2, 3):
        brokers.kill(number)
    brokers.bench(1).disk.damage(FIRST, 5_000, b"damage")
    for _ in range(2):
        with pytest.raises(Exception, match="damaged"):
            served(brokers.bench(1))
    assert len(told(brokers.bench(1)).damage_met) == 1


def test_a_month_later_it_is_forgotten_and_of_very_many_the_newest_stay() -> None:
    bench = Bench()
    for number in range(KEPT + 5):
        add(bench, f"sector {number}")
    bench.settle()
    rows = notes_of(bench).rows()
    assert (len(rows), rows[-1].cause) == (KEPT, f"raft-log: sector {KEPT + 4}")
    bench.wall_ms += KEPT_MS + 1
    assert notes_of(bench).rows() == ()


def test_without_space_it_is_told_and_not_kept() -> None:
    bench = Bench()
    bench.disk.fail(Call.WRITE, name=STATE_NAME, code=errno.ENOSPC)
    add(bench, "one")
    bench.settle()
    assert bench.failure is None
    assert len(notes_of(bench).rows()) == 1
