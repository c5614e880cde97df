"""Tests of the console in Chromium. Run them with `tools/test peers`."""

import re
import shutil
import threading

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.schemas import AvroSerializer
from ringlog.services.console import diagnosis
from ringlog.testing import LocalBroker
from tests.features.kafka.members import ConsumerMember, await_coordinator, commit, offsets
from tests.features.kafka.wire import KafkaBroker, batch
from tests.fixtures.certificates import make_certificate
from tests.fixtures.clients import fill
from tests.fixtures.console import (
    MARKUP,
    blocked_partition,
    console_for,
    fail_records,
    hung_beside_idle_groups,
    slow_call,
    tls_proxy,
)
from tests.fixtures.processes import running
from tests.fixtures.replicated_cluster import make_topic, replicated_world, wait_until_in_sync
from tests.fixtures.schema_registry import registry_for
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.peers, pytest.mark.cluster]

PHONE = {"width": 390, "height": 844}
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
        tab = browser.new_context(ignore_https_errors=True).new_page()  # the tests sign their own
        tab.set_default_timeout(60_000)
        tab.on("pageerror", lambda error: problems.append(error.message))
        tab.on("dialog", lambda dialog: (problems.append(dialog.message), dialog.dismiss()))
        tab.on("console", lambda line: "Content Security" in line.text and problems.append(line))
        tab.on("request", lambda request: requested.append(request.url))
        yield tab
        browser.close()
    assert problems == []
    assert [url for url in requested if not re.match(r"https?://127\.0\.0\.1:", url)] == []


def see(page, text):
    page.get_by_text(text).filter(visible=True).first.wait_for()


def too_wide(page):
    return page.locator("html, .card").evaluate_all(
        "all => all.filter(one => one.scrollWidth > one.clientWidth).length"
    )


def test_user_finds_why_a_record_failed_and_redrives_it(broker, page):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        page.goto(url)
        see(page, "Healthy")
        fail_records(broker.address, {b'{"order":7}': "card declined", MARKUP.encode(): MARKUP})

        see(page, "has 2 pending dead letters")  # appears without a reload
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
    assert "Healthy" not in page.locator("main").inner_text()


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


def test_a_dead_broker_turns_the_overview_red(page, tmp_path):
    with LocalBroker() as broker, console_for(broker.address, timeout_ms=3000) as url:
        page.goto(url)
        see(page, "All brokers are up")
        broker.kill()
        see(page, "The cluster is not responding")
        page.screenshot(path=tmp_path / "overview.png")
        assert "Healthy" not in page.locator("main").inner_text()
        assert (
            f"Check that a broker runs at {broker.address}"
            in page.locator("#outage .bad").inner_text()
        )
        broker.restart()
        see(page, "All brokers are up")
        assert page.locator("#outage").is_hidden()


@pytest.mark.parametrize("trouble", [blocked_partition, hung_beside_idle_groups])
def test_a_stall_leads_the_overview(broker, page, trouble, tmp_path, monkeypatch):
    monkeypatch.setattr(diagnosis, "STALLED_AFTER_S", 3)
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders", 2)
        page.goto(url)
        with trouble(broker.address):
            see(page, "1 group needs attention")
            page.screenshot(path=tmp_path / "overview.png")
            assert "is stalled: offset 0 of orders-0" in page.locator(".finding").first.inner_text()


def test_an_outage_keeps_a_typed_record_and_gives_one_download(page):
    with LocalBroker() as broker, console_for(broker.address, timeout_ms=2000) as url:
        broker.create_topic("orders")
        broker.produce("orders", "first")
        form = page.context.new_page()
        form.goto(f"{url}/topics/orders/send")
        form.get_by_label("Value").fill("\ntyped <by> hand")
        page.goto(f"{url}/topics/orders")
        downloads = []
        page.on("download", lambda download: downloads.append(download.url))
        broker.kill()
        form.get_by_role("button", name="Send record").click()
        see(form, "Try again")
        assert form.get_by_label("Value").input_value() == "\ntyped <by> hand"
        page.get_by_role("link", name="Download CSV").click()
        see(page, "The cluster is not responding")

        with page.expect_download():
            broker.restart()
        page.wait_for_timeout(5000)  # two more refreshes would be due
        assert len(downloads) == 1
        assert "not responding" not in page.locator("main").inner_text()
        form.get_by_role("button", name="Try again").click()
        see(form, "Sent a record")
        assert broker.records("orders")[-1].value == b"\ntyped <by> hand"


def set_hidden(tab, is_hidden):
    """A headless browser regards every tab as visible."""
    tab.evaluate(
        """hidden => {
            Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        is_hidden,
    )


@pytest.mark.parametrize("is_hidden", [True, False])
def test_six_tails_leave_room_for_a_seventh_tab(broker, page, is_hidden):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        tails = [page.context.new_page() for _ in range(6)]
        for tail in tails:
            tail.goto(f"{url}/topics/orders/tail")
            see(tail, "Live.")
            set_hidden(tail, is_hidden)
        page.goto(url)
        see(page, "Throughput")
        set_hidden(tails[0], False)
        see(tails[0], "Live. Records produced while" if is_hidden else "Paused, because 4 newer")


def test_selected_text_pauses_the_page_and_says_so(broker, page):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        page.goto(f"{url}/topics")
        page.get_by_text("No topics yet").select_text()
        see(page, "Updates are paused")
        updated = page.locator("#sampled").inner_text()
        admin.create_topic("arrivals")
        page.wait_for_timeout(3000)
        assert page.locator("#sampled").inner_text() == updated
        page.evaluate("getSelection().removeAllRanges()")
        see(page, "arrivals")
        assert page.locator("#paused").is_hidden()


@pytest.mark.parametrize("size", [{"width": 1280, "height": 720}, PHONE])
def test_long_names_wrap(broker, page, size):
    page.set_viewport_size(size)
    name = "n" * 200
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        admin.create_topic(name)
        fail_records(broker.address, {b"one": name}, group_id=name)
        admin.reset_group(name, name, "earliest", create=True)
        for path in (
            *("", "topics", f"topics/{name}/delete", f"topics/{name}/partitions"),
            *(f"topics/{name}{tab}" for tab in ("", "/settings", "/send", "/tail", "/search")),
            *("groups", f"groups/{name}", f"groups/{name}/reset", "dead-letters"),
            *(f"dead-letters/orders/{name}", f"dead-letters/orders/{name}/redrive"),
        ):
            assert page.goto(f"{url}/{path}").ok
            see(page, name)
            assert too_wide(page) == 0, path


def test_a_tail_over_https_ends_with_its_session(tmp_path, page):
    certificate, key = make_certificate(tmp_path)
    options = ["--listen", "127.0.0.1:0", "--tls-certificate", certificate, "--tls-key", key]
    with (
        SecuredBroker(tmp_path) as broker,
        broker.admin() as admin,
        running("console", "-b", broker.address, *options) as process,
    ):
        admin.create_topic("orders")
        (url,) = re.findall(r"https://\S+", process.stdout.readline().decode())
        page.goto(f"{url}topics/orders/tail")
        page.get_by_label("Key file").set_input_files(
            broker.add_user("ann", "read", topic="orders")
        )
        page.get_by_role("button", name="Log in").click()
        see(page, "Live.")
        assert all(cookie["secure"] for cookie in page.context.cookies())
        admin.remove_user("ann")
        page.get_by_label("Key file").wait_for()


def look(page, path):
    """Save a screenshot at a desktop's width and at a phone's, which the page must fit."""
    page.screenshot(path=path.with_suffix(".png"))
    page.set_viewport_size(PHONE)
    page.screenshot(path=path.with_suffix(".phone.png"), full_page=True)
    assert too_wide(page) == 0
    page.set_viewport_size({"width": 1280, "height": 720})


def test_a_database_outage_is_one_problem_with_its_error(broker, page, postgres, tmp_path):
    import psycopg

    database = postgres.new_database()

    def store(_record):
        with psycopg.connect(database) as connection:
            connection.execute("SELECT 1")

    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders", 6)
        with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
            worker = threading.Thread(target=consumer.run, args=(store,))
            worker.start()
            try:
                page.goto(url)
                see(page, "Healthy")
                postgres.stop()
                with BatchProducer(broker.address) as producer:
                    for number in range(60):
                        producer.send("orders", b"x", partition=number % 6)
                page.get_by_text("1 group needs attention").wait_for(timeout=10_000)
                (problem,) = page.locator(".finding").all_inner_texts()
                assert "Connection refused" in problem
                look(page, tmp_path / "outage")
                page.get_by_role("link", name="Open the group").click()
                see(page, "Connection refused")
                look(page, tmp_path / "group")
                postgres.start()
                see(page, "consuming")
            finally:
                consumer.close()
                worker.join()


def test_missing_brokers_come_before_their_effects(tmp_path, page):
    with (
        replicated_world(tmp_path) as world,
        console_for(world.cluster.addresses[0], timeout_ms=2000) as url,
        Admin(world.cluster.addresses[0]) as admin,
    ):
        admin.create_topic("orders", 6)
        admin.create_topic("scratch", 24, replication_factor=1)
        admin.reset_group("billing", "orders", "earliest", create=True)
        page.goto(url)
        first = page.locator(".finding").first
        world.cluster.kill_broker(3)
        first.get_by_text(re.compile("^Broker 3 is down")).wait_for()
        first.locator(".effects").get_by_text("scratch-").first.wait_for()
        look(page, tmp_path / "one")
        world.cluster.kill_broker(2)
        first.get_by_text("Broker 2 is down. Broker 3 is down").wait_for()
        first.locator(".effects").get_by_text("Cannot list the groups").wait_for()
        look(page, tmp_path / "two")
        assert [one[0] for one in page.locator(".stat b").all_inner_texts()[:3]] == ["?"] * 3
        page.goto(f"{url}/groups")
        see(page, "The groups are unknown")
        see(page, "Broker 2 is down")


def test_a_changed_form_needs_a_new_preview(broker, page):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        fail_records(broker.address, {b"one": "no"})
        page.goto(f"{url}/groups/billing/reset?topic=orders&to=earliest")
        see(page, "1 record again")
        page.get_by_label("Move to").select_option("latest")
        see(page, "Preview the reset again")
        assert page.get_by_role("button", name="Reset to these offsets").count() == 0
        page.get_by_role("button", name="Preview").click()
        see(page, "0 records again")


def test_the_page_of_dead_letters_stays_whole_and_keeps_its_filter(broker, page):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        fail_records(broker.address, {b"one": "KeyError: card"})
        page.goto(f"{url}/dead-letters/orders/billing")
        before = page.locator("body").inner_text()
        fail_records(broker.address, {b"two": "ValueError: card"})
        page.wait_for_timeout(3000)  # a refresh would be due
        assert page.locator("body").inner_text() == before
        page.get_by_role("link", name="KeyError").click()
        page.get_by_label("Search reasons").fill("card")
        page.keyboard.press("Enter")
        page.get_by_role("link", name="Discard the matches").click()
        see(page, "gives up on 1 dead letter ")


def test_a_tail_behind_an_https_proxy_names_the_missing_right(tmp_path, page):
    with (
        SecuredBroker(tmp_path) as broker,
        broker.admin() as admin,
        console_for(broker.address) as url,
        tls_proxy(url, *make_certificate(tmp_path)) as public,
    ):
        admin.create_topic("orders")
        page.goto(f"{public}/topics/orders/tail")
        key = broker.add_user("ann", "write", topic="orders")
        page.get_by_label("Key file").set_input_files(key)
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("button", name="Resume").wait_for()
        assert "read" in page.locator("#tail-state").inner_text()
        cookies = [one for one in page.context.cookies() if "session" in one["name"]]
        assert [one["secure"] for one in cookies] == [True]
        page.get_by_role("link", name="Send a record").click()
        page.get_by_role("button", name="Send record").click()
        page.wait_for_url(f"{public}/topics/orders/records/0/0*")


def click(page, name):
    page.get_by_role("link", name=name).or_(page.get_by_role("button", name=name)).first.click()


def log_in_at(page, address, key):
    page.goto(address)
    page.get_by_label("Key file").set_input_files(key)
    click(page, "Log in")


def test_a_reset_offers_a_pause_and_waits_for_the_running_call(broker, page, tmp_path):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        fill(broker.address, "orders", 5)
        with slow_call(broker.address, offset=4) as finish:
            page.goto(f"{url}/groups/billing/reset?topic=orders&to=earliest")
            look(page, tmp_path / "offer")
            click(page, "Pause it first")
            page.get_by_role("button", name="Pause").click()
            see(page, "Pausing: one call is running")
            finish()
            see(page, "process 5 records again")  # appears without a reload by the user
            click(page, "Reset to these offsets")
            see(page, "Reset group billing")
            assert admin.describe_group("billing").lag == 5


def test_a_failing_group_has_steps_with_buttons(broker, page, tmp_path):
    def handle(_record):
        raise ConnectionRefusedError("the database is down")

    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        fill(broker.address, "orders", 50)
        with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
            worker = threading.Thread(target=consumer.run, args=(handle,))
            worker.start()
            try:
                page.goto(f"{url}/groups/billing")
                see(page, "What to do")
                see(page, "the database is down")
                look(page, tmp_path / "steps")
                click(page, "Pause the group")
                page.get_by_role("button", name="Pause").click()
                see(page, "Group billing is paused since")
            finally:
                consumer.close()
                worker.join()


def test_a_phone_labels_the_partition_and_the_offset(broker, page):
    with Admin(broker.address) as admin, console_for(broker.address) as url:
        admin.create_topic("orders")
        fill(broker.address, "orders", 1)
        page.set_viewport_size(PHONE)
        page.goto(f"{url}/topics/orders")
        labels = page.locator("summary > span").evaluate_all(
            "all => all.map(one => getComputedStyle(one, '::before').content)"
        )
        assert labels[:2] == ['"Partition "', '"Offset "']
        assert not too_wide(page)


def test_a_kafka_group_is_reset_only_without_members(tmp_path, page):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire, console_for(broker.address) as url:
        broker.create_topic("t")
        await_coordinator(wire)
        assert [wire.produce(batch()).error_code for _ in range(3)] == [0, 0, 0]
        member = ConsumerMember(wire, "member-1")
        member.join()
        member.await_partitions(1)
        assert commit(wire, 1, member=member.id, epoch=member.epoch) == 0
        page.goto(f"{url}/groups/g")
        see(page, "member-1")
        page.locator("#group-actions:not(:has(a))").wait_for(state="attached")
        member.heartbeat(member_epoch=-1)
        click(page, "Reset offsets")  # appears without a reload
        page.get_by_label("Move to").select_option("latest")
        click(page, "Preview")
        see(page, "skip 2 records")
        click(page, "Reset to these offsets")
        see(page, "Reset group g")
        assert offsets(wire, "g") == {0: 3}


def test_a_user_is_offered_what_the_rights_on_a_group_allow(tmp_path, page):
    with (
        SecuredBroker(tmp_path) as broker,
        broker.admin() as admin,
        console_for(broker.address) as url,
    ):
        admin.create_topic("orders")
        for group_id in ("billing", "payroll"):
            admin.reset_group(group_id, "orders", "earliest", create=True)
        key = broker.add_user("anna", "read", topic="orders", group="billing")
        log_in_at(page, f"{url}/groups", key)
        click(page, "billing")
        see(page, "Reset offsets")
        assert page.locator("#group-actions a").all_inner_texts() == ["Reset offsets"]
        page.goto(f"{url}/groups/billing/pause")
        see(page, "You need the right to alter group billing")
        assert page.get_by_role("button", name="Pause").is_disabled()
        page.goto(f"{url}/groups/payroll")
        see(page, "Not allowed")


def test_a_login_on_the_way_to_a_download_leaves_the_form(tmp_path, page):
    with (
        SecuredBroker(tmp_path) as broker,
        broker.admin() as admin,
        console_for(broker.address) as url,
    ):
        admin.create_topic("orders")
        with BatchProducer(broker.address, credentials=broker.admin_key) as producer:
            producer.send("orders", b"x")
        log_in_at(page, f"{url}/topics/orders/download?format=csv", broker.admin_key)
        see(page, "Nothing has been downloaded yet")
        with page.expect_download() as download:
            click(page, "Download CSV")
        assert download.value.suggested_filename == "orders.csv"


def test_a_topic_with_an_unavailable_partition_has_no_false_count(tmp_path, page):
    with (
        replicated_world(tmp_path) as world,
        console_for(world.cluster.addresses[0], timeout_ms=2000) as url,
        Admin(world.cluster.addresses[0]) as admin,
    ):
        admin.create_topic("orders", 12, replication_factor=1)
        admin.reset_group("billing", "orders", "earliest", create=True)
        world.cluster.kill_broker(3)
        until(lambda: any(row.error for row in admin.describe_topic("orders").partitions))
        page.goto(f"{url}/topics/orders")
        see(page, "These partitions are unavailable and were not read")
        assert page.locator(".stat b").first.inner_text().strip() == "?"
        page.goto(f"{url}/topics/orders/settings")
        page.locator("input[name='retention.ms']").fill("1h")
        click(page, "Save settings")
        see(page, "may delete records that cannot be counted")
        assert "retention.ms" not in admin.describe_topic("orders").overrides
        page.goto(f"{url}/topics/orders/delete")
        see(page, "an unknown number of records in")
        assert "would lose 0" not in page.locator("main").inner_text()
