"""Tests of the console's pages for groups and dead letters."""

import os
import platform

import pytest

from ringlog.client import BatchProducer, Consumer, TooManyDeadLetters
from ringlog.services.console import dead_letters
from tests.fixtures import deleted_records, gaps
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.console import MARKUP, console_for, fail_records, slow_call
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until

FAILURES = {b"one": "card declined", b"two": "card declined", b"three": "", b"four": "a\nb"}


def pending(admin):
    return [one.record.value for one in admin.list_dead_letters("orders", "billing", pending=True)]


def test_group_page_explains_lag_and_reset_applies_the_preview(broker, browser, admin):
    fail_records(broker.address, FAILURES)
    with BatchProducer(broker.address) as producer:
        producer.send("orders", b"waiting", key=b"anna").result()
        page = browser.wait_for(
            "/groups/billing", "no consumer is running, and the group is 1 record behind"
        )
        assert "waiting" in page.follow("Oldest unfinished record").text

        path = "/groups/billing/reset"
        assert "4 records again" in browser.open(path, topic="orders", to="earliest").text
        assert (
            "beyond the end" in browser.open(path, topic="orders", to="offsets", offsets="0=9").text
        )
        preview = browser.open(path, topic="orders", to="latest")
        assert "skip 1 record" in preview.text
        assert admin.describe_group("billing").lag == 1
        producer.send("orders", b"after the preview", key=b"anna").result()
    assert "Reset group billing" in preview.submit().text
    assert admin.describe_group("billing").lag == 1

    assert "Deleted group" in page.follow("Delete").submit(confirm="billing").text
    assert admin.list_groups() == []


def test_a_stuck_group_shows_its_reason_and_members(broker, browser, admin):
    with Consumer("orders", group_id="billing", client_id=MARKUP, bootstrap_servers=broker.address):
        assert "<img src=x" not in browser.wait_for("/groups/billing", MARKUP).html
        assert not browser.open("/groups/billing").links("Delete")
        preview = browser.open("/groups/billing/reset", topic="orders", to="earliest")
        assert preview.submit().status == 400
        assert "Reset group billing" in preview.submit(force="on").text
        admin.delete_topic("orders")
        browser.wait_for("/groups/billing", "is stuck: subscribed topic 'orders' does not exist")
        assert "stuck Group billing is stuck" in browser.open("/").text


def test_redrive_by_reason_by_record_and_of_everything(broker, browser, admin):
    fail_records(broker.address, FAILURES)
    page = browser.wait_for("/", "has 4 pending dead letters").follow("See why they failed")
    assert "card declined 2" in page.text
    assert "No reason was given 1" in page.text

    preview = page.follow("Redrive these")
    assert "Redrive 2 records" in preview.text
    assert len(pending(admin)) == 4
    page = preview.submit()
    assert "Redrove 2 records" in page.text
    assert pending(admin) == [b"three", b"four"]

    page = page.follow("Redrive this record", 1).submit()
    assert pending(admin) == [b"three"]

    preview = page.follow("Redrive all")
    fail_records(broker.address, {b"late": "after the preview"})
    page = preview.submit()
    assert pending(admin) == [b"late"]
    assert page.follow("All, including redriven").html.count(">redriven or discarded<") == 4
    assert "billing.redrive" not in browser.open("/groups").text


def test_redrive_leaves_a_letter_that_failed_before_the_preview_but_arrived_after_it(
    broker, browser, admin
):
    fail_records(broker.address, {b"one": "no"})
    preview = browser.open("/dead-letters/orders/billing/redrive")
    (letter,) = admin.list_dead_letters("orders", "billing")
    with BatchProducer(broker.address) as producer:
        for partition in (0, 1):  # with the same time of failure
            producer.send(letter.record.topic, b"late", None, letter.record.headers, partition)
    assert "nothing was redriven" in preview.submit(previewed="").text
    assert "Redrove 1 record" in preview.submit().text
    assert pending(admin) == [b"late", b"late"]


def test_redrive_names_a_source_that_was_created_again(broker, browser, admin):
    fail_records(broker.address, {b"one": "no"})
    admin.delete_topic("orders")
    admin.create_topic("orders", 2)
    page = browser.wait_for("/dead-letters", "source deleted").follow("See why they failed")
    preview = page.follow("Redrive all")
    assert "appends 1 record to orders ," in preview.text
    assert "Redrove 1 record of group billing to orders. " in preview.submit().text
    assert sum(row.high_watermark for row in admin.describe_topic("orders").partitions) == 1


@pytest.mark.parametrize(("receivers", "copies"), [("group", 1), ("all", 2)])
def test_redrive_reaches_the_chosen_groups(broker, browser, receivers, copies):
    fail_records(broker.address, {b"one": "no"})
    browser.open("/dead-letters/orders/billing/redrive").submit(receivers=receivers)
    for group_id, expected in [("billing", 1), ("shipping", copies)]:
        seen = []
        with Consumer("orders", group_id=group_id, bootstrap_servers=broker.address) as consumer:
            consumer.run(seen.append, until_end=True)
        assert [record.value for record in seen] == [b"one"] * expected


def test_a_long_list_and_the_letters_of_a_deleted_topic(broker, browser, admin, monkeypatch):
    monkeypatch.setattr(dead_letters, "MAX_LISTED", 30)
    fail_records(broker.address, {b"%d" % n: f"order {n} not found" for n in range(35)})
    page = browser.open("/dead-letters/orders/billing")
    assert "the oldest 30 of 35" in page.text
    assert "order 29 not found" in page.follow("Last").text
    matches = browser.open("/dead-letters/orders/billing", search="ORDER 3")
    assert "Redrive 6 records" in matches.follow("Redrive the matches").text

    admin.delete_topic("orders")
    page = browser.wait_for("/dead-letters", "source deleted").follow("See why they failed")
    assert "order 0 not found" in page.text
    assert "Redrive" not in page.text
    assert not page.links("Correct and resend")
    assert "Purged 35" in page.follow("Purge").submit(confirm="billing").text


def test_failures_are_grouped_by_type_and_show_their_traceback(broker, browser, admin):
    def charge(record):
        if record.value % 3:
            raise KeyError(f"order {record.value}")
        raise ValueError(f"{MARKUP} {record.value}")

    with BatchProducer(broker.address) as producer:
        for value in [*map(str, range(66)), "{}", "[]"]:
            producer.send("orders", value, partition=0)
    options = {"max_attempts": 1, "value_type": int, "deserialization_errors": "dead-letter"}
    options |= {"group_id": "billing", "bootstrap_servers": broker.address}
    with Consumer("orders", **options) as one, pytest.raises(TooManyDeadLetters):
        one.run(charge, until_end=True)
    page = browser.open("/dead-letters/orders/billing")
    counts = [page.follow("Redrive these", index).text for index in range(2)]
    assert "KeyError 44" in counts[0]
    assert "ValueError 22" in counts[1]
    assert len(page.links("Redrive these")) == 3  # the invalid values are one group
    page = page.follow("ValueError")
    for shown in (page, page.follow("Open the whole record")):
        assert 'in charge raise ValueError(f"{MARKUP}' in shown.text
        assert "<script>" not in shown.html
    assert "Redrove 44" in page.follow("Redrive these").submit().text
    assert len(pending(admin)) == 24


def test_purge_needs_confirmation(broker, browser, admin):
    fail_records(broker.address, FAILURES)
    form = browser.open("/dead-letters/orders/billing").follow("Purge")
    assert "4 have not been redriven" in form.text
    assert "type billing to confirm" in form.submit(confirm="").text
    assert len(pending(admin)) == 4
    assert "Purged 4 dead letters" in form.submit(confirm="billing").text
    assert pending(admin) == []


def test_purge_and_discard_keep_what_arrived_after_their_page(broker, browser, admin):
    fail_records(broker.address, {b"old": "declined"})
    page = browser.open("/dead-letters/orders/billing")
    forms = {"Discarded": page.follow("Discard these"), "Purged": page.follow("Purge")}
    fail_records(broker.address, {b"new": "declined"})
    for done, form in forms.items():
        assert f"{done} 1 dead letter " in form.submit(confirm="billing").text
        (letter,) = admin.list_dead_letters("orders", "billing", pending=True)
        assert letter.record.value == b"new"


def test_correct_and_resend(broker, browser, admin):
    fail_records(broker.address, {b"</textarea>wrong": "invalid"})
    form = browser.open("/dead-letters/orders/billing").follow("Correct and resend")
    assert "&lt;/textarea&gt;wrong" in form.html
    assert "Resent" in form.submit(value="two\r\nlines ", receivers="all").text
    assert pending(admin) == []
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert b"two\nlines " in [one.value for one in consumer.replay("orders")]


def test_markup_in_records_reasons_and_addresses_stays_text(broker, browser):
    fail_records(broker.address, {f'{{"a": "{MARKUP}"}}'.encode(): MARKUP})
    with BatchProducer(broker.address) as producer:
        producer.send("orders", MARKUP, MARKUP, {MARKUP: MARKUP})
    letters = browser.open("/dead-letters/orders/billing")
    records = browser.open("/topics/orders")
    for page in (
        letters,
        letters.follow("Redrive all"),
        letters.follow("Open the whole record"),
        records,
        records.follow("Open the whole record"),
        browser.open("/topics/orders", start=MARKUP, key=f'">{MARKUP}'),
    ):
        assert "</script><img src=x" in page.text
        assert "<script>" not in page.html
        assert "<img src=x" not in page.html


def test_the_previews_name_the_groups_that_may_use_kafka_clients(
    broker, browser, admin, monkeypatch
):
    fail_records(broker.address, {b"one": "no"})
    (letter,) = admin.list_dead_letters("orders", "billing")
    with Consumer("orders", group_id="warehouse", bootstrap_servers=broker.address) as consumer:
        consumer.run(lambda _: None, until_end=True)
    path = "/dead-letters/orders/billing"
    assert "ringlog.redrive.group" not in browser.open(f"{path}/redrive").text
    monkeypatch.setattr("ringlog.client.admin.redrive_readers._SKIPPING", set())
    for action in ("redrive", "resend"):
        text = browser.open(f"{path}/{action}", partition=letter.partition, offset=0).text
        assert "warehouse; they must skip the records whose header ringlog.redrive.group" in text


def test_the_oldest_unfinished_record_is_the_next_one_that_exists(broker, browser, admin):
    gaps.create(broker.address, [["a", "a", "a", "b"]])
    admin.reset_group("prices", "t", "earliest", create=True)
    gaps.compact(broker.address)
    link = "Oldest unfinished record"  # a sample from the middle of a reset lacks it
    assert "offset 2" in browser.wait_for("/groups/prices", link).follow(link).text

    with BatchProducer(broker.address, transactional_id="a") as producer:
        for value in ("first", "second"):
            with producer.transaction() as transaction:
                transaction.send("orders", value, partition=0)
    until(lambda: admin.describe_topic("orders").partitions[0].high_watermark == 4)
    admin.reset_group("at-marker", "orders", {0: 1}, create=True)
    assert "second" in browser.wait_for("/groups/at-marker", link).follow(link).text


def test_the_oldest_unfinished_record_can_be_before_an_offset_gap(tmp_path, browser_for):
    with Pair(tmp_path) as pair:
        make_topic(pair.first.address, "t", 10)
        pair.copy("t")
        pair.lose_first()
        fill(pair.second.address, "t", 2)
        pair.second.admin.reset_group("g", "t", {0: 4}, create=True)
        with console_for(pair.second.address) as url, browser_for(url) as browser:
            assert "offset 4 " in browser.open("/groups/g").follow("Oldest unfinished record").text


@pytest.mark.parametrize(
    ("value", "typed", "sent"), [(None, "", None), (None, "x", b"x"), (b"x", "", b"")]
)
def test_a_null_value_stays_null_unless_it_is_edited(broker, browser, admin, value, typed, sent):
    fail_records(broker.address, {value: "invalid"})
    form = browser.open("/dead-letters/orders/billing").follow("Correct and resend")
    assert "Resent" in form.submit(value=typed, receivers="all").text
    assert pending(admin) == []
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert [one.value for one in consumer.replay("orders")] == [value, sent]


def test_discard_all_takes_one_confirmation_that_names_the_reasons(broker, browser, admin):
    fail_records(broker.address, {b"\xff%d" % n: f"order {n} not found" for n in range(30)})
    page = browser.open("/dead-letters/orders/billing")
    assert not page.links("Correct and resend")  # a form cannot hold these values
    assert len(page.links("Discard these")) == 1
    form = page.follow("Discard all")
    assert "order … not found 30" in form.text
    assert "Discarded 30" in form.submit(confirm="billing").text
    assert pending(admin) == []


def test_a_time_before_deleted_records_is_shown_as_incomplete(broker, browser, admin):
    deleted_records.create(broker.address)
    admin.reset_group("billing", "t", "latest", create=True)
    early = "2023-11-14T22:00"
    preview = browser.open("/groups/billing/reset", topic="t", to="time", time=early)
    assert "the range is incomplete" in preview.text
    assert "Reset to these offsets" not in preview.text
    assert "require_complete" not in preview.text
    assert 'name="incomplete"' in preview.html
    preview = browser.open("/groups/billing/reset", topic="t", to="time", time=early, incomplete=1)
    assert "2 records again" in preview.text
    assert "the range is incomplete" in browser.open("/topics/t", start="time", time=early).text


def test_a_group_shows_its_calls_and_links_to_their_records(broker, browser):
    with BatchProducer(broker.address) as producer:
        producer.send("orders", b"x", key=b"<b>anna</b>", partition=0)
    with slow_call(broker.address):
        page = browser.wait_for("/groups/billing", "1 running, 0 waiting, 0 retrying")
    assert "&lt;b&gt;anna&lt;/b&gt;" in page.html
    assert page.text.count(f"{platform.node()} pid {os.getpid()}") == 2
    assert page.follow("orders-0 at 0").url.path == "/topics/orders/records/0/0"
