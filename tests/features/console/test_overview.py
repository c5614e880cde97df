"""Tests of the overview model, the hash ring drawing and `ringlog top`."""

import dataclasses
import os
import pty
import re
import signal
import subprocess
from collections import Counter

import msgspec
import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.client.protocol.health import problem
from ringlog.registry.placement.ring import broker_ring
from ringlog.services.console.charts import ring_shares
from ringlog.services.console.overview import Monitor
from ringlog.tools.cli import main
from tests.fixtures.console import fail_records
from tests.fixtures.processes import command, environment
from tests.fixtures.waiting import until


def test_rates_lag_and_stalls_follow_the_offsets(broker, admin):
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
        assert after(60).groups["billing"].state == "stalled"

        consumer.ack(until(lambda: consumer.poll(1))[0])
        until(lambda: admin.describe_group("billing").lag == 29)
        overview = after(2)
        assert overview.history[-1][1:] == (0, 0.5, 29)
        assert overview.findings == []
        assert len(after(3600).history) == 1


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
    assert "Group billing could not process 2 records of orders" in shown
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
