"""Tests of the console in Chromium. Run them with `tools/test peers`."""

import shutil

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.schemas import AvroSerializer
from tests.fixtures.console import MARKUP, console_for, fail_records
from tests.fixtures.replicated_cluster import make_topic, replicated_world, wait_until_in_sync
from tests.fixtures.schema_registry import registry_for
from tests.fixtures.secured import SecuredBroker

pytestmark = [pytest.mark.peers, pytest.mark.cluster]

OFFLINE_FLAGS = [
    *("--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update"),
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


@pytest.fixture
def page():
    """A tab. The test fails on a script error, a dialog or a request to another host."""
    from playwright.sync_api import sync_playwright  # installed only for these tests

    chromium = shutil.which("chromium")
    assert chromium, "chromium is not on PATH"
    problems, requested = [], []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=OFFLINE_FLAGS)
        tab = browser.new_page()
        tab.set_default_timeout(60_000)
        tab.on("pageerror", lambda error: problems.append(error.message))
        tab.on("dialog", lambda dialog: (problems.append(dialog.message), dialog.dismiss()))
        tab.on("console", lambda line: "Content Security" in line.text and problems.append(line))
        tab.on("request", lambda request: requested.append(request.url))
        yield tab
        browser.close()
    assert problems == []
    assert [url for url in requested if not url.startswith("http://127.0.0.1:")] == []


def see(page, text):
    page.get_by_text(text).filter(visible=True).first.wait_for()


def test_user_finds_why_a_record_failed_and_redrives_it(broker, page):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        page.goto(url)
        see(page, "Healthy")
        fail_records(broker.address, {b'{"order":7}': "card declined", MARKUP.encode(): MARKUP})

        see(page, "could not process 2 records")  # appears without a reload
        page.get_by_role("link", name="See why they failed").click()
        see(page, MARKUP)
        page.get_by_role("link", name="card declined").click()
        see(page, "Clear the filter")
        assert page.locator("pre").inner_text() == '{\n  "order": 7\n}'
        page.get_by_role("link", name="Redrive this record").click()
        page.get_by_role("button", name="Redrive 1 record").click()
        see(page, "Redrove 1 record")
        (left,) = admin.list_dead_letters("orders", "billing", pending=True)
        assert left.reason == MARKUP


def test_tail_filters_theme_and_a_stopped_console(broker, page):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        page.goto(f"{url}/topics/orders/tail")
        see(page, "Live.")
        with BatchProducer(broker.address) as producer:
            producer.send("orders", MARKUP)
        see(page, MARKUP)

        page.get_by_role("link", name="Send a record").click()
        page.get_by_label("Value").fill("from the browser")
        page.get_by_role("button", name="Send record").click()
        see(page, "Sent a record to orders-0 at offset 1")
        page.get_by_role("link", name="Records").click()
        page.get_by_label("Start at").select_option("offset")
        page.get_by_label("Offset").fill("1")
        page.get_by_role("button", name="Show records").click()
        see(page, "1 record")

        page.get_by_role("button", name="Switch theme").click()
        page.get_by_role("link", name="Overview").click()
        see(page, "Throughput")
        assert page.evaluate("getComputedStyle(document.body).colorScheme") == "dark"
    see(page, "The console is not responding")


def test_user_reads_a_schema_and_searches_avro_records(broker, page):
    with (
        Admin(broker.address) as admin,
        registry_for(broker.address) as registry,
        console_for(broker.address, registry=registry) as url,
    ):
        admin.create_topic("orders")
        encode = AvroSerializer(registry, "orders-value", dict[str, str])
        with BatchProducer(broker.address) as producer:
            producer.send("orders", encode({"item": MARKUP}))
            other = encode({"item": "tea"})
            for _ in range(300_000):
                producer.send("orders", other)
            producer.send("orders", encode({"item": "one script"}))
        page.goto(url)
        page.get_by_role("link", name="Schemas").click()
        page.get_by_role("link", name="orders-value").click()
        see(page, '"map"')

        page.goto(f"{url}/topics/orders")
        page.get_by_role("link", name="Search").click()
        page.get_by_label("Key or value contains").fill("SCRIPT")
        page.get_by_role("button", name="Search").click()
        see(page, "one script")
        page.get_by_role("button", name="Cancel").click()
        see(page, "Cancelled.")
        assert 0 < page.get_by_role("progressbar").evaluate("bar => bar.value") < 1
        page.get_by_role("link", name="Continue the search").click()
        see(page, "Done.")
        see(page, MARKUP)
        assert page.locator("details.record").count() == 1


def test_user_logs_in_and_out_and_is_logged_out_when_removed(tmp_path, page):
    def log_in(key):
        page.get_by_label("Key file").set_input_files(key)
        page.get_by_role("button", name="Log in").click()

    with (
        SecuredBroker(tmp_path) as broker,
        broker.admin() as admin,
        console_for(broker.address) as url,
    ):
        admin.create_topic("orders")
        key = broker.add_user("billing", "read", topic="orders")
        page.goto(f"{url}/topics")
        log_in(__file__)
        see(page, "not a valid key file")
        log_in(key)
        page.get_by_role("link", name="orders").wait_for()
        page.get_by_role("button", name="Log out").click()
        log_in(key)
        see(page, "Your rights")
        admin.remove_user("billing")
        page.get_by_label("Key file").wait_for()  # appears without a reload


def test_replicas_and_a_killed_broker_are_shown(tmp_path, page):
    with replicated_world(tmp_path) as world, console_for(world.cluster.addresses[0]) as url:
        make_topic(world.cluster, "orders", 3)
        wait_until_in_sync(world.cluster, "orders")
        page.goto(f"{url}/topics/orders/partitions")
        page.get_by_text("in sync").nth(5).wait_for()
        world.cluster.kill_broker(3)
        see(page, "Broker 3: not there")
        page.get_by_role("link", name="Overview").click()
        see(page, "Broker 3 is down")
        see(page, "2 brokers")
