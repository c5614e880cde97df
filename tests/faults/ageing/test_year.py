"""Three real brokers and their applications go through many days on moved clocks."""

import time
from statistics import median

import pytest

from ringlog.tools.cli import main
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.faults.ageing.moved_clock import Calendar
from tests.faults.ageing.shop import Shop
from tests.faults.ageing.usage import holdings, work_so_far
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clusters import LONG_SESSION, restart_killed, wait_for_brokers
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import zookeeper_client

pytestmark = pytest.mark.cluster

REPLICAS = 3
SEGMENT_FILES = 4
DAILY_GROWTH = {
    # The tiered topic's records, and the backup of the other topics that keep theirs.
    "object bytes": 27_000,
    "objects": 3,
    "bytes read": 27_000 / 7,  # the controller reads them back every week
    # A dead letter a day and a statement a month. Each partition begins a segment a week.
    "bytes of orders.worker.dlq": REPLICAS * 1_000,
    "files of orders.worker.dlq": REPLICAS * 2 * SEGMENT_FILES / 7,
    "bytes of statements": REPLICAS * 15,
    "files of statements": REPLICAS * SEGMENT_FILES / 28,
    "descriptors": REPLICAS * 2 / 7,  # of those segments, up to `max_open_files`
    # The log's samples of arrival times would take 38 bytes a day if they were not thinned.
    "bytes of prices": REPLICAS * 10,
    # The throwaway groups' offsets, in two snapshots.
    "bytes of __groups": REPLICAS * 2 * 200,
}
"""What the records that are meant to stay may add to a figure each day. Nothing else may grow."""

TOLERANCE = 1.5
"""Segments roll and are compacted in cycles, and polling depends on the machine's speed."""
STRICT_TOLERANCES = {"memory KiB": 1.15, "threads": 1.15, "znodes": 1}


class Year:
    def __init__(self, folder, calendar, cluster, shop, zookeeper):
        self.folder = folder
        self.calendar = calendar
        self.cluster = cluster
        self.shop = shop
        self.zookeeper = zookeeper

    def live_through(self, day, *, bills):
        shop = self.shop
        self.calendar.go_to(day)
        shop.ingest(day)
        shop.write_invoices(day)
        shop.send_reminders(day)
        shop.look_at_orders(day)
        if bills:
            shop.bill(day)
        until(lambda: shop.admin.count_dead_letters("orders", "worker") == day, "the dead letter")
        shop.back_up()
        self.wait_until_healthy()

    def measure(self, day, *, bills):
        """Live through a day, and return its work and what the cluster then holds."""
        before = work_so_far(self.cluster)
        self.live_through(day, bills=bills)
        work = work_so_far(self.cluster) - before
        return work + holdings(self.cluster, self.zookeeper, self.folder / "store")

    def wait_until_healthy(self):
        status = self.shop.admin.cluster_status
        until(lambda: status().is_healthy, lambda: (self.calendar.day, status().problems))

    def crash(self, *broker_ids):
        for broker_id in broker_ids:
            self.cluster.kill_broker(broker_id)
        restart_killed(self.cluster, *broker_ids)
        self.wait_until_healthy()

    def restart(self, broker_id):
        self.cluster.restart_broker(broker_id)
        self.wait_until_healthy()

    def audit(self):
        """Check a restore of the backup, the cluster itself and the brokers' logs."""
        with InProcessBroker(self.folder / "restored") as target:
            store = (self.folder / "store").as_uri()
            assert main(["restore", "--from", store, "--target", target.address]) == 0
            self.shop.audit(target.address, self.calendar.day)
        self.shop.audit(self.shop.servers, self.calendar.day)
        for broker in self.cluster.brokers:
            assert "Traceback" not in broker.log_path.read_text()


@pytest.fixture
def year(tmp_path, zookeeper, monkeypatch):
    calendar = Calendar(tmp_path / "days")
    monkeypatch.setattr(time, "time_ns", calendar.moved(time.time_ns))  # the records' timestamps
    (tmp_path / "store").mkdir()
    cluster = LocalCluster(
        tmp_path,
        zookeeper.hosts,
        programs=dict.fromkeys((1, 2, 3), calendar.program),
        settings={
            **LONG_SESSION,
            "RINGLOG_OBJECT_STORE": (tmp_path / "store").as_uri(),
            "RINGLOG_METRICS_LISTEN": "127.0.0.1:0",
        },
    )
    with (
        cluster,
        Shop(cluster.bootstrap_servers) as shop,
        zookeeper_client(zookeeper.hosts) as client,
    ):
        wait_for_brokers(cluster)
        shop.open()
        yield Year(tmp_path, calendar, cluster, shop, client)


@pytest.mark.timeout(400)
def test_ten_days(year):
    for day in range(1, 10):
        year.live_through(day, bills=day == 1)
        if day == 4:
            year.crash(1)
    assert {"billing", "look-1"} <= {x.group_id for x in year.shop.admin.list_groups() if x.is_idle}
    usage = year.measure(10, bills=True)
    assert usage["groups in metrics"] <= 7 + 3  # a week of throwaway groups, and the regular ones
    year.audit()


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_day_400_is_like_day_40(year):
    # Segments roll weekly, so each figure is the median of two weeks.
    early, late = range(33, 47), range(387, 401)
    usage = {}
    for day in range(1, 401):
        step = year.measure if day in early or day in late else year.live_through
        usage[day] = step(day, bills=day % 30 == 1)
        # Broker 3 runs from day 20 on, so that no restart hides a leak.
        if day == 20:
            year.crash(1, 2, 3)
        elif day % 60 == 0:
            year.crash(1)
        elif day % 60 == 15:
            year.restart(2)
    year.audit()
    grown = []
    for name in sorted(usage[400]):
        before = median(usage[day][name] for day in early)
        after = median(usage[day][name] for day in late)
        print(f"{name}: {before:.0f}, then {after:.0f}")  # noqa: T201  for -rP
        kept = DAILY_GROWTH.get(name, 0) * (late.start - early.start)
        if after > before * STRICT_TOLERANCES.get(name, TOLERANCE) + kept:
            grown.append(name)
    assert not grown
