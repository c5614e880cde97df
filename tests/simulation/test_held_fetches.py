"""Waiting consumers send few requests, and still notice soon that their broker has failed."""

import random
from collections import Counter

import pytest

from ringlog.client.network.network_client import RequestTracker
from ringlog.client.network.requests import AtLeader, Request
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.checks.liveness import replicas_of
from ringlog.tools.simulator.cluster.options import LOST_PULSE_SEEDS
from ringlog.tools.simulator.cluster.runs import run_seed
from ringlog.tools.simulator.cluster.workload import Reader
from ringlog.tools.simulator.cluster.world import logging_disabled
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.fixtures.seeds import seeds
from tests.simulation.fault_free_group import TOPIC, FaultFreeWorld
from tests.simulation.test_hung_coordinator import coordinators

FIRST = TopicPartition(TOPIC, 0)
SLACK_MS = 20


@pytest.fixture(autouse=True)
def _no_logs():
    with logging_disabled():
        yield


def ms_until(world, holds, limit_ms=60_000):
    began_us = world.events.now_us
    while not holds():
        assert world.events.step()
        assert world.events.now_us < began_us + limit_ms * 1000
    return (world.events.now_us - began_us) / 1000


def wait(world, time_ms):
    is_over = []
    world.events.after(time_ms * 1000, is_over.append, True)
    ms_until(world, lambda: is_over, time_ms + 1)


def produce(world):
    """Store one record, which may take until a new leader is elected."""
    client, responses = world.client(f"p{len(world.processes)}"), []
    request = Request(
        AtLeader(*FIRST),
        m.ProduceRequest(m.ACKS_ALL, 30_000, [m.ProducePartition(TOPIC, b"", 0)]),
        [encode_batch([b"x"])],
        timeout_ms=30_000,
        on_done=lambda response, _: responses.append(response),
        retry_partition_errors=True,
    )
    client.call(lambda: client.submit(request))
    ms_until(world, lambda: responses)
    assert responses[0].body.results[0].error is None


class NoHistory:
    def read(self, *_):
        pass


def waiting_reader(*, uses_sessions):
    world = FaultFreeWorld(1)
    world._begin()
    reader = Reader(world.client("r"), NoHistory(), random.Random(0), [FIRST])
    reader.fetcher.uses_sessions = uses_sessions
    wait(world, 3_000)
    return world, reader


def wait_for_pulse(world):
    before = world.clients.responses["pulse"]
    ms_until(world, lambda: world.clients.responses["pulse"] > before)


def has_noticed(world, reader):
    state, session = reader.fetcher.states[FIRST], next(iter(reader.fetcher.sessions.values()), 0)
    if session:
        return session.is_overdue
    now_ms = world.processes["r"].clock.monotonic_ms()
    return state.current_error is not None or (state.fetching and now_ms >= state.overdue_ms)


both_kinds = pytest.mark.parametrize("uses_sessions", [True, False], ids=["session", "ordinary"])


@both_kinds
@pytest.mark.parametrize("fault", ["frozen", "powered off", "deposed"])
def test_a_failed_leader_is_noticed_half_a_second_later_than_without_holds(fault, uses_sessions):
    """Each fault comes just after a pulse, which is the worst time.

    Without holds, a deposed leader answers within 0.5 s, and a silent one is overdue after 1.5 s.
    """
    world, reader = waiting_reader(uses_sessions=uses_sessions)
    leader = world.brokers[reader.fetcher.states[FIRST].request_broker]
    (replica,) = (one for one in replicas_of(world, FIRST) if one.is_leader)
    wait_for_pulse(world)
    if fault == "frozen":
        leader.pause()
    elif fault == "powered off":
        world.restart = lambda _broker: None
        leader.crash(CrashMode.LOSE_ALL)
    else:
        for other in world.brokers.values():
            world.network.cut((leader.name, other.name))
            world.network.cut((other.name, leader.name))
    world.peers.start_timeouts(leader.name)
    if fault == "deposed":
        ms_until(world, lambda: not replica.is_leader)
    limit_ms = 1_000 if fault == "deposed" else 2_000
    assert ms_until(world, lambda: has_noticed(world, reader)) <= limit_ms + SLACK_MS
    produce(world)
    assert ms_until(world, lambda: reader.records[FIRST]) <= 2_000


@both_kinds
def test_a_reader_that_misses_all_pulses_gets_records_at_once(uses_sessions):
    world, reader = waiting_reader(uses_sessions=uses_sessions)
    world.clients.lost_pulse_share = 1
    for count in range(1, 6):
        wait(world, 1_300 * count)
        produce(world)
        assert ms_until(world, lambda n=count: len(reader.records[FIRST]) == n) <= SLACK_MS
    assert world.clients.responses["lost pulse"] > 10


def waiting_member(mode, partitions):
    world = FaultFreeWorld(partitions, mode=mode)
    world._begin()
    world.start_member(0)
    world.until(lambda: world.have_joined(1))
    wait(world, 3_000)
    return world


def test_a_waiting_shared_member_sends_few_requests(monkeypatch):
    world, sent, send = waiting_member("shared", 3), Counter(), RequestTracker.send
    tracker = world.members[0].client.network._requests

    def counting(self, connection, request, now_ms):
        sent[request.api] += self is tracker
        send(self, connection, request, now_ms)

    monkeypatch.setattr(RequestTracker, "send", counting)
    wait(world, 40_000)
    assert sent[m.ApiKey.ACQUIRE] == 2
    assert sent.total() < 20


def test_a_long_acquire_leaves_a_frozen_coordinator_with_the_heartbeat():
    world = waiting_member("shared", 1)
    (frozen,) = coordinators(world)
    frozen.pause()
    world.peers.start_timeouts(frozen.name)
    frozen_us = world.events.now_us
    produce(world)
    ms_until(world, lambda: world.processed)
    heartbeat_ms = world.members[0].core.member.wait_ms
    assert (world.events.now_us - frozen_us) / 1000 <= heartbeat_ms + 2_000


@seeds(0)
def test_invariants_hold_while_pulses_are_lost(seed):
    result = run_seed(LOST_PULSE_SEEDS[seed % len(LOST_PULSE_SEEDS)], 2_500)
    assert not result.failure, f"{result.failure}\n{result.details}\nreproduce: {result.command}"
