"""Tests for detecting silent brokers among many."""

from types import SimpleNamespace

from ringlog.broker.peers.heartbeats import BrokerHeartbeats
from ringlog.broker.runtime.timers import TimerHeap
from ringlog.replication.messages import Heartbeat
from ringlog.replication.state import RaftSettings
from ringlog.storage.types import LOG_BEGIN


def test_each_peer_is_reported_one_election_timeout_after_its_last_heartbeat():
    timers, now_ms, woken = TimerHeap(), 0, []
    heartbeats = BrokerHeartbeats(
        SimpleNamespace(call_at=timers.call_at, monotonic_ms=lambda: now_ms),
        RaftSettings(election_min_ms=1_000),
        1,
        broadcast=lambda _: None,
        wake=lambda peer: woken.append((now_ms, peer)),
    )
    heartbeats.start()
    arrivals = {10: "a", 20: "b", 30: "bc", 410: "a"}
    for now_ms in range(2_000):
        for peer in arrivals.get(now_ms, ""):
            heartbeats.on_heartbeat(peer, Heartbeat(0, LOG_BEGIN, sleep=7))
        timers.run_due(now_ms)
    assert woken == [(1_030, "b"), (1_030, "c"), (1_410, "a")]
