"""Damage is remembered for 30 days and across restarts, even if it was repaired."""

import errno

import pytest

from ringlog.broker.replicas.damage_history import (
    MAX_AGE_MS,
    MAX_ENTRIES,
    STATE_NAME,
    DamageHistory,
)
from ringlog.client.protocol import messages as m
from ringlog.storage.errors import DamagedState
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.disk.files import Call
from tests.faults.brokers import FIRST, Brokers, served
from tests.unit.broker.core_bench import Bench


def reported_history(bench: Bench) -> m.DescribeBrokerResponse:
    return bench.request(
        m.ApiKey.DESCRIBE_BROKER, m.DescribeBrokerRequest(), m.DescribeBrokerResponse
    )


def history_of(bench: Bench) -> DamageHistory:
    return bench.core.partitions.damage_history


def add(bench: Bench, text: str) -> None:
    history_of(bench).add(TopicPartition("t", 0), DamagedState(text, path="raft-log"))


def test_repaired_damage_is_reported_after_a_restart() -> None:
    brokers = Brokers()
    brokers.kill(3)
    brokers.flip(3, FIRST, 5_000)
    brokers.restart_as_leader(3)
    for _ in range(2):
        answer = reported_history(brokers.bench(3))
        assert answer.damaged == []
        (met,) = answer.damage_met
        assert met.partition == "t-0"
        assert FIRST in met.cause
        brokers.kill(3)
        brokers.start(3)
        brokers.until(lambda: brokers.is_caught_up(3))
    assert reported_history(brokers.bench(1)).damage_met == ()


def test_requested_discard_is_not_recorded_as_damage() -> None:
    brokers = Brokers()
    brokers.refetch(3)
    assert brokers.discarded_replicas(3) == 1
    assert reported_history(brokers.bench(3)).damage_met == ()
    assert brokers.bench(3).core.metrics.damaged_partitions == 0


def test_unrepaired_damage_is_recorded() -> None:
    brokers = Brokers()
    for number in (2, 3):
        brokers.kill(number)
    brokers.bench(1).disk.damage(FIRST, 5_000, b"damage")
    for _ in range(2):
        with pytest.raises(Exception, match="damaged"):
            served(brokers.bench(1))
    assert len(reported_history(brokers.bench(1)).damage_met) == 1


def test_history_is_limited_by_age_and_size() -> None:
    bench = Bench()
    for number in range(MAX_ENTRIES + 5):
        add(bench, f"sector {number}")
    bench.settle()
    rows = history_of(bench).entries()
    assert (len(rows), rows[-1].cause) == (MAX_ENTRIES, f"raft-log: sector {MAX_ENTRIES + 4}")
    bench.wall_ms += MAX_AGE_MS + 1
    assert history_of(bench).entries() == ()


def test_history_is_reported_but_not_saved_on_a_full_disk() -> None:
    bench = Bench()
    bench.disk.fail(Call.WRITE, name=STATE_NAME, code=errno.ENOSPC)
    add(bench, "one")
    bench.settle()
    assert bench.failure is None
    assert len(history_of(bench).entries()) == 1
