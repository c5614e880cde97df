"""In Chromium, a change does only what its confirmation showed. Run with `tools/test peers`."""

import threading

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.console import console_for, correct_and_rewind, fail_records
from tests.fixtures.waiting import until
from tests.peers.test_console_in_browser import PHONE, click, see
from tests.peers.test_console_in_browser import page as page

pytestmark = [pytest.mark.peers, pytest.mark.cluster]


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        client.create_topic("orders")
        yield client


@pytest.fixture
def url(broker):
    with console_for(broker.address) as served:
        yield served


def send(broker, count, **options):
    with BatchProducer(broker.address) as producer:
        for _ in range(count):
            producer.send("orders", b"parcel", **options)


def test_a_retention_names_the_backlog_and_asks_again(broker, admin, url, page):
    send(broker, 560)
    admin.reset_group("billing", "orders", {0: 500}, create=True)
    page.goto(f"{url}/topics/orders/settings")
    page.locator("input[name='retention.ms']").fill("1h")
    click(page, "Save settings")
    see(page, "would lose 0 unprocessed records now, and its other 60 later")

    page.locator("input[name='retention.ms']").fill("1")
    click(page, "Save settings")
    see(page, "would lose 60 unprocessed records.")
    admin.reset_group("billing", "orders", "earliest")
    page.get_by_label("I accept that").check()
    click(page, "Save settings")
    see(page, "would now lose 560 unprocessed records, and not 60")
    assert "retention.ms" not in admin.describe_topic("orders").overrides

    admin.reset_group("billing", "orders", {0: 500})
    page.goto(f"{url}/topics/orders/delete")
    admin.reset_group("billing", "orders", "earliest")
    for outcome in ("would now lose 560 unprocessed records, and not 60", "Deleted topic orders"):
        page.get_by_label("to confirm").fill("orders")
        click(page, "Delete topic orders")
        see(page, outcome)


def test_corrected_dead_letters_after_a_rewind(broker, admin, url, page):
    correct_and_rewind(broker.address, admin)
    page.goto(f"{url}/dead-letters/orders/billing")
    assert page.get_by_role("link", name="Discard these").count() == 2
    page.get_by_role("row", name="card declined").get_by_text("Redrive these").click()
    see(page, "1 record will be sent with a corrected value")
    page.go_back()
    page.get_by_role("row", name="no address").get_by_text("Discard these").click()
    page.get_by_label("to confirm").fill("billing")
    click(page, "Discard dead letters")
    see(page, "Discarded 2 dead letters")
    pending = admin.list_dead_letters("orders", "billing", pending=True)
    assert {letter.record.value for letter in pending} == {b"one", b"corrected"}


def test_resending_twice_says_so(broker, admin, url, page):
    fail_records(broker.address, {b"one": "card declined"})
    page.goto(f"{url}/dead-letters/orders/billing/resend?partition=0&offset=0")
    admin.resend_dead_letter("orders", "billing", 0, 0, "first")
    click(page, "Resend")
    see(page, "it has been resent or discarded already")
    assert page.locator("#failure").count() == 0


def test_partitions_offsets_and_labels(broker, admin, url, page):
    admin.add_partitions("orders", 100)
    send(broker, 1, partition=99)
    admin.reset_group("billing", "orders", "earliest", create=True)
    page.set_viewport_size(PHONE)
    page.goto(f"{url}/topics/orders")
    labels = "all => all.map(one => getComputedStyle(one, '::before').content).join()"
    shown = page.locator("summary.record-line > code").evaluate_all(labels)
    assert ("Key" in shown, "Value" in shown) == (True, True)
    page.goto(f"{url}/topics/orders?partitions=0,99")
    see(page, "in partitions 0, 99 of 100")
    page.goto(f"{url}/groups/billing/reset?topic=orders&to=offsets&offsets=0=0,0=5")
    see(page, "names a partition twice")
    page.goto(f"{url}/groups/billing")
    assert page.locator(".stat", has_text="Lag").locator("b").inner_text() == "1 record"
    page.goto(f"{url}/topics/orders/partitions")
    page.locator("form.change").evaluate("form => form.submit()")
    see(page, "the new number of partitions is missing")


def test_a_failing_group_has_advice_and_its_records(broker, admin, url, page):
    def store(record):
        raise ConnectionRefusedError("the database is down")

    for number in range(20):
        send(broker, 1, key=f"<i>tenant-{number}</i>")
    with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
        worker = threading.Thread(target=consumer.run, args=(store,))
        worker.start()
        try:
            page.goto(url)
            see(page, "check what the handler depends on")
            click(page, "Open the group")
            see(page, "<i>tenant-0</i>")
            click(page, "Stop waiting")
            assert page.locator("h1").inner_text() == "Stop waiting in group billing"
        finally:
            consumer.close()
            worker.join()


def test_a_broker_that_is_missing_after_a_restart_is_named(tmp_path, zookeeper, page):
    with LocalCluster(tmp_path, zookeeper.hosts) as cluster:
        with cluster.admin() as admin:
            admin.create_topic("orders", 3, 3)
        cluster.stop()
        for broker_id in (1, 2):
            cluster.start_broker(broker_id)
        with console_for(cluster.addresses[0]) as url:
            page.goto(url)
            until(lambda: "which holds" in page.locator("#health").inner_text())
            assert "Check ," not in page.locator("#health").inner_text()
