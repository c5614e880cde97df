"""Tests of the overview model, the hash ring drawing and `ringlog top`."""

import dataclasses
import os
import pty
import re
import signal
import subprocess
import threading
from collections import Counter

import msgspec
import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.client.protocol.health import problem
from ringlog.registry.placement.ring import broker_ring
from ringlog.services.console import diagnosis
from ringlog.services.console.charts import ring_shares
from ringlog.services.console.overview import Monitor
from ringlog.tools.cli import main
from tests.fixtures.clients import fill, make_topic, read
from tests.fixtures.console import blocked_partition, fail_records, hung_beside_idle_groups
from tests.fixtures.mirror import Pair
from tests.fixtures.processes import command, environment
from tests.fixtures.waiting import until


def test_rates_and_lag_follow_the_offsets(broker, admin):
    now = [1000.0]
    monitor = Monitor(admin, lambda: now[0])

    def after(seconds):
        now[0] += seconds
        monitor.refresh()
        return monitor.latest()

    with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
        consumer.lag()  # waits for the assignment
        until(lambda: all(p.committed == 0 for p in admin.describe_group("billing").partitions))
        assert after(0).health.text == "Healthy"
        with BatchProducer(broker.address) as producer:
            for _ in range(30):
                producer.send("orders", b"x", partition=0)
        until(lambda: admin.describe_group("billing").lag == 30)
        assert after(10).history[-1][1:] == (3, 0, 30)

        records = read(consumer, 30)
        consumer.commit(records[1:11])  # the first record holds the committed offset
        overview = after(2)
        assert overview.history[-1][1:] == (0, 5, 20)
        assert overview.findings == []

        consumer.commit(records[:1])
        assert after(2).history[-1][1:] == (0, 0.5, 19)
        admin.reset_group("billing", "orders", "latest", force=True)
        assert after(2).history[-1][1:] == (0, 0, 0)
        assert len(after(3600).history) == 1


def test_an_offset_gap_is_no_throughput(tmp_path):
    now = [1000.0]
    with Pair(tmp_path) as pair:
        make_topic(pair.first.address, "t", 10)
        pair.copy("t")
        site = pair.second
        monitor = Monitor(site.admin, lambda: now[0])
        monitor.refresh()
        pair.lose_first()
        site.admin.reset_group("g", "t", "earliest", create=True)
        fill(site.address, "t", 4)
        now[0] += 1
        monitor.refresh()
        assert monitor.latest().history[-1][1:] == (4, 0, 14)
        with Consumer("t", group_id="g", bootstrap_servers=site.address) as consumer:
            consumer.commit(read(consumer, 14))
        now[0] += 1
        monitor.refresh()
        assert monitor.latest().history[-1][1:] == (0, 14, 0)


def test_ring_shares_match_where_keys_land(admin):
    (own,) = admin.cluster_status().brokers
    brokers = [msgspec.structs.replace(own, broker_id=n, weight=n) for n in (1, 2, 3)]
    down = msgspec.structs.replace(own, broker_id=4, registered=False, connected=False)
    shares = ring_shares([*brokers, down])
    ring = broker_ring(((1, 1), (2, 2), (3, 3)))
    owners = Counter(ring.owner(f"key-{n}") for n in range(10_000))
    assert {n: share.percent for n, share in shares.items()} == pytest.approx(
        {n: count / 100 for n, count in owners.items()}, abs=1.5
    )
    for share in shares.values():
        assert sum(map(float, share.dashes.split()[::2])) == pytest.approx(share.percent)


def test_top_prints_the_overview_once_without_a_terminal(broker, admin, capsys):
    fail_records(broker.address, {b"one": "no", b"two": "no"})
    assert main(["top", "-b", broker.address, "--interval", "0.5"]) == 0
    shown = capsys.readouterr().out
    assert "Group billing has 2 pending dead letters of orders" in shown
    assert re.search(rf"{broker.address} +up +100%", shown)
    assert re.search(r"orders +2 +2 ", shown)
    assert re.search(r"billing +no consumers +0 +0", shown)


@pytest.mark.cluster
def test_top_updates_in_a_terminal_and_restores_it(broker, admin):
    ours, theirs = pty.openpty()
    arguments = command("top", "-b", broker.address, "--interval", "0.5")
    shown = bytearray()

    def read_until(text):
        while text not in shown:
            shown.extend(os.read(ours, 65536))

    process = subprocess.Popen(arguments, stdout=theirs, env=environment(TERM="xterm"))
    try:
        os.close(theirs)
        read_until(b"orders")
        admin.create_topic("arrivals")
        read_until(b"arrivals")
        process.send_signal(signal.SIGINT)
        read_until(b"\x1b[?1049l")  # leaves the alternate screen
        assert process.wait(60) == 130
    finally:
        process.kill()
        process.wait()
        os.close(ours)


def test_the_overview_has_the_problems_of_the_status_and_counts_no_notes(broker, admin):
    fail_records(broker.address, {b"one": "no"})
    monitor = Monitor(admin)
    overview = until(lambda: monitor.refresh() or (monitor.latest().pending and monitor.latest()))
    assert (overview.health.text, overview.health.hint) == ("Healthy", "See also 1 note.")

    problems = [
        problem("commits_stalled", "a"),
        problem("replica_lagging", "b"),
        problem("transaction_open", "c"),
    ]
    for count, verdict, labels in (
        (3, "Not healthy: 3 problems to resolve", ["stuck", "at risk", "warning", "note"]),
        (2, "At risk: 2 problems to resolve", ["at risk", "warning", "note"]),
        (1, "Healthy, with 1 warning", ["warning", "note"]),
    ):
        status = msgspec.structs.replace(overview.status, warning_details=tuple(problems[-count:]))
        shown = dataclasses.replace(overview, status=status)
        assert (shown.health.text, [one.label for one in shown.findings]) == (verdict, labels)


def test_a_blocked_partition_is_found_while_another_advances(broker, admin, browser, capsys):
    stall = "Group billing is stalled: offset 0 of orders-0 failed, and retry_order=block"
    with blocked_partition(broker.address):
        overview = browser.wait_for("/", stall).text
        group = browser.open("/groups/billing").text
        assert main(["top", "-b", broker.address, "--interval", "0.5"]) == 0
    top = capsys.readouterr().out
    for shown in (overview, group, top):
        assert stall in shown
        assert "fix the handler" in shown
        assert "of orders-1" not in shown
        assert "consuming" not in shown
    assert "1 group needs attention" in overview
    assert "1 group needs attention" in top


def test_a_hung_handler_comes_before_idle_groups(broker, admin, monkeypatch):
    monitor = Monitor(admin)
    with hung_beside_idle_groups(broker.address):
        until(lambda: all(p.committed == 0 for p in admin.describe_group("shipping").partitions))
        assert monitor.latest().health.level == "ok"
        monkeypatch.setattr(diagnosis, "STALLED_AFTER_S", 0.1)
        until(lambda: monitor.refresh() or monitor.latest().health.level == "bad")
    overview = monitor.latest()
    assert overview.health[:3] == ("bad", "1 group needs attention", "See also 6 notes.")
    assert [one.label for one in overview.findings] == ["stalled", *["note"] * 6]
    assert "has not been acknowledged by 'packer'" in overview.findings[0].text


def test_an_overdue_sample_makes_the_health_unknown(admin, monkeypatch):
    now = [1000.0]
    monitor = Monitor(admin, lambda: now[0])
    assert monitor.latest().health.text == "Healthy"
    asked, answered = threading.Event(), threading.Event()
    status = admin.cluster_status()

    def slow_status():
        asked.set()
        answered.wait()
        return status

    monkeypatch.setattr(admin, "cluster_status", slow_status)
    sampler = threading.Thread(target=monitor.refresh)
    sampler.start()
    asked.wait()
    now[0] += 5
    waiting = monitor.latest().health
    answered.set()
    sampler.join()
    assert waiting.text == "Unknown: the cluster has not answered for 5 s"
    assert monitor.latest().health.text == "Healthy"


def test_a_group_that_pauses_after_failures_has_one_problem_and_no_estimate(broker, admin):
    stop = threading.Event()

    def handle(record):
        if record.offset >= 60:
            raise ConnectionRefusedError("the database is down")
        stop.wait(0.1)  # so that the lag shrinks for long enough to have a rate

    fill(broker.address, "orders", 200)
    monitor = Monitor(admin)
    with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
        worker = threading.Thread(target=consumer.run, args=(handle,))
        worker.start()
        try:
            until(lambda: admin.describe_group("billing").catch_up_seconds > 0)
            until(lambda: monitor.refresh() or monitor.latest().health.level == "bad")
        finally:
            stop.set()
            consumer.close()
            worker.join()
    (problem,) = monitor.latest().findings
    assert (problem.label, "the database is down" in problem.text) == ("failing", True)
    assert monitor.latest().groups["billing"].info.catch_up_seconds == -1
