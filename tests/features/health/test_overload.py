"""An overloaded broker keeps its roles, and the status names the overload as the cause."""

import time

import pytest

from ringlog.broker.health.overload import OverloadRules
from ringlog.client import Admin
from ringlog.replication.state import RaftSettings
from tests.features.health.test_problem_kinds import kinds_in, wait_for
from tests.features.metrics.scraping import Scrape, get
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until
from tests.unit.broker.core_bench import batch
from tests.unit.broker.replicated import Replicated


def slow_iteration(cluster, numbers, duration_ms):
    """Let some brokers do nothing for a while, and then run their timers before their messages."""
    slow = [cluster.bench(number) for number in numbers]
    for _ in range(duration_ms // 100):
        for bench in cluster.brokers.values():
            if bench not in slow:
                bench.advance(100)
                bench.settle()
    for bench in slow:
        bench.clock_ms += duration_ms
        bench.timers.run_due(bench.clock_ms)
        bench.settle()


@pytest.mark.parametrize("slow", [(1,), (2, 3), (1, 2, 3)])
def test_slow_iterations_cause_no_election(slow):
    cluster = Replicated()
    epoch = cluster.partition_on(1).leader_epoch
    for duration_ms in (700, 700, 2_500, 2_500, 2_500):
        cluster.bench(1).send_produce(batch())
        slow_iteration(cluster, slow, duration_ms)
    cluster.advance(3_000)
    assert (cluster.leaders(), cluster.partition_on(1).leader_epoch) == ([1], epoch)


@pytest.mark.parametrize("fault", ["dies", "hangs"])
def test_an_overloaded_leader_is_still_replaced(fault):
    cluster = Replicated()
    for duration_ms in (700, 2_500):
        slow_iteration(cluster, [1], duration_ms)
    cluster.settle()
    if fault == "dies":
        cluster.kill(1)
        cluster.until(cluster.leaders, 500)
    else:
        del cluster.brokers[1]  # its links stay up
        cluster.until(cluster.leaders, RaftSettings().grace_max_ms + 2_500)


def test_an_overloaded_leader_without_links_steps_down_as_soon_as_any_other():
    """Until then, it acknowledges records with acks=1 that the next leader will not have."""
    cluster = Replicated()
    for duration_ms in (700, 2_500):
        slow_iteration(cluster, [1], duration_ms)
    cluster.produce(b"before")
    for other in (2, 3):
        cluster.cut_link(1, other)
    cluster.until(lambda: 1 not in cluster.leaders(), RaftSettings().election_max_ms + 600)


@pytest.mark.parametrize(("kind", "slow"), [("replica_lagging", [3]), ("commits_stalled", [2, 3])])
def test_delays_on_an_overloaded_broker_are_not_blamed_on_disks(kind, slow):
    cluster = Replicated()
    cluster.bench(3).is_behind = True
    for number in slow:
        cluster.bench(number).hold_flushes = True
    cluster.bench(1).send_produce(batch(), timeout_ms=60_000)
    status = wait_for(cluster, lambda kinds: {kind, "overloaded"} <= kinds)
    (text,) = (one.text for one in status.problems if one.kind == kind)
    assert text.endswith("relieve overloaded broker 3")


def test_producers_are_told():
    cluster = Replicated()
    cluster.bench(1).is_behind = True
    wait_for(cluster, lambda kinds: "overloaded" in kinds)
    reply = cluster.bench(1).send_produce(batch())
    cluster.settle()
    assert reply.body.is_overloaded


def test_neither_bursts_nor_one_long_pause_are_overload():
    rules = OverloadRules()
    for second in range(1, 61):
        rules.observe(400 * second, 1_000 * second)
    rules.observe(24_000 + 30_000, 90_000)
    assert not rules.is_overloaded


def test_a_broker_with_endless_work_says_so_and_stays_ready(tmp_path):
    with InProcessBroker(tmp_path, metrics_listen="127.0.0.1:0") as broker:
        reactor, listener = broker.server._reactor, broker.server.metrics_endpoint
        is_loaded = True

        def work():
            if is_loaded:
                time.sleep(0.02)
                reactor.post(work)

        for _ in range(1_000):
            reactor.post(work)
        try:
            until(lambda: Scrape(listener)("overloaded"))
            assert Scrape(listener)("event_loop_behind_seconds_total") > 1
            assert get(listener, "/readyz")[0] == 200
            with Admin(broker.address) as admin:
                status = admin.cluster_status()
            assert (kinds_in(status), status.is_healthy) == ({"overloaded"}, True)
        finally:
            is_loaded = False
