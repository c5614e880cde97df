"""Every broker lists the problems that only one of them can see."""

from ringlog.broker.health import monitor
from ringlog.client import Admin, BatchProducer
from ringlog.client.cluster_info import ClusterStatus
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.transactions import BLOCKED_HINT
from ringlog.services.console.overview import Overview
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.cli import main
from tests.features.metrics.scraping import scrape_when
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until
from tests.unit.broker.handlers.admin.test_cluster import describe
from tests.unit.broker.replicated import Replicated


def problems(cluster):
    """Return the kind and broker of each problem, on which all brokers must agree."""
    first, *others = (
        set(ClusterStatus.of(describe(bench)).problems) for bench in cluster.brokers.values()
    )
    assert all(one == first for one in others)
    return {(one.kind, one.broker_id) for one in first}


def test_a_follower_lags_only_after_seconds_and_until_it_has_caught_up():
    cluster = Replicated()
    cluster.bench(3).hold_flushes = True
    cluster.produce(b"one")
    cluster.advance(2_000)
    assert problems(cluster) == set()
    cluster.advance(4_000)
    assert problems(cluster) == {("replica_lagging", 3)}
    cluster.partition_on(1).transfer(cluster.directory_id(2))
    cluster.advance(1_500)
    assert cluster.leaders() == [2]
    assert problems(cluster) == {("replica_lagging", 3)}
    cluster.bench(3).hold_flushes = False
    cluster.advance(2_000)
    assert problems(cluster) == set()


def test_a_follower_that_was_briefly_away_lags_until_it_has_what_it_missed():
    cluster = Replicated()
    cluster.produce(b"before")
    cluster.cut_link(1, 3)
    cluster.until(lambda: cluster.replica_state(2, 1).lagging)
    cluster.produce(b"missed")
    cluster.bench(3).hold_flushes = True
    cluster.restore_link(1, 3)
    for _ in range(10):
        cluster.advance(500)
        assert cluster.replica_state(2, 1).lagging == (3,)
    cluster.bench(3).hold_flushes = False
    cluster.advance(2_000)
    assert problems(cluster) == set()


def test_a_follower_that_is_one_commit_behind_is_in_sync_until_it_stalls():
    cluster = Replicated()
    group, follower = cluster.partition_on(1).group, cluster.directory_id(3)
    cluster.bench(3).hold_flushes = True
    cluster.produce(b"one")
    assert not group.is_in_sync(follower)
    cluster.bench(3).hold_flushes = False
    cluster.advance(100)
    cluster.bench(3).hold_flushes = True
    cluster.produce(b"two")
    assert group.is_in_sync(follower)
    cluster.advance(4_000)
    assert not group.is_in_sync(follower)


def test_a_third_broker_reports_a_broken_link():
    cluster = Replicated()
    cluster.cut_link(2, 3)
    cluster.advance(4_000)
    status = ClusterStatus.of(describe(cluster.bench(1)))
    assert status.is_at_risk
    assert [(one.kind, one.broker_id) for one in status.problems] == [("link", 3), ("link", 2)]
    cluster.restore_link(2, 3)
    cluster.advance(2_000)
    assert problems(cluster) == set()


def test_writes_that_no_majority_stores_are_stuck():
    cluster = Replicated()
    cluster.bench(2).hold_flushes = cluster.bench(3).hold_flushes = True
    request = m.ProduceRequest(-1, 60_000, [m.ProducePartition("t", b"", 0)])
    cluster.bench(1).send(m.ApiKey.PRODUCE, request, [encode_batch([b"x"], timestamps=1)])
    cluster.advance(12_000)
    assert problems(cluster) == {("commits_stalled", 1)}
    cluster.bench(2).hold_flushes = cluster.bench(3).hold_flushes = False
    cluster.advance(2_000)
    assert problems(cluster) == set()


def test_every_tool_shows_a_transaction_that_holds_up_readers(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr("ringlog.broker.transactions.leaders.OVERDUE_MS", 50)
    monkeypatch.setattr(monitor, "INTERVAL_MS", 50)
    monkeypatch.setattr(monitor, "STUCK_MS", 100)
    text = "the transaction of 'billing' holds up the readers of 1 partition, for example t-0"
    text += f"; {BLOCKED_HINT}"
    with (
        InProcessBroker(tmp_path, metrics_listen="127.0.0.1:0") as broker,
        Admin(broker.address) as admin,
        BatchProducer(broker.address, transactional_id="billing") as producer,
    ):
        admin.create_topic("t")
        metrics = broker.server.metrics_endpoint
        with producer.transaction() as transaction:
            transaction.send("t", b"x").result()
            scrape_when(metrics, "problems", 1, kind="transaction_stuck", severity="stuck")
            for command in (["cluster", "status"], ["doctor"]):
                assert main([*command, "--json", "-b", broker.address]) == 1
                named = text.replace("transaction list", f"transaction list -b {broker.address}")
                assert f"{named} -b {broker.address}" in capfd.readouterr().out
            console = Overview(0, admin.cluster_status(), {}, {}, [], [], [])
            assert console.health.level == "bad"
            assert text in console.findings[0].text
        until(lambda: not admin.cluster_status().problems)
