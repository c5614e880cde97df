"""What the console says about a pause, a loss or a count is true, and so is a success."""

import json
import threading

import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.client.group.failures import policy
from ringlog.services.console import diagnosis
from tests.features.console.test_true_previews import handle_all, send
from tests.features.groups.test_repairs import repair
from tests.fixtures.console import fail_records, slow_call
from tests.fixtures.waiting import until


def test_a_reset_is_previewed_once_the_running_call_has_finished(broker, browser, admin):
    send(broker, 5)
    with slow_call(broker.address, offset=4) as finish:
        forced = browser.open("/groups/billing/reset", topic="orders", to="earliest")
        assert forced.text.index("Pause it first") < forced.text.index("reset without a pause")
        page = forced.follow("Pause it first").submit(reason="wrong rows")
        assert page.url.path == "/groups/billing/reset"
        assert "Reset to these offsets" not in page.text
        browser.wait_for("/groups/billing", "the pause is not complete: one call is running")
        assert "nothing was reset, because one call is running" in forced.submit().text
        finish()
        preview = browser.wait_for(str(page.url), "process 5 records again")
        assert "Reset group billing" in preview.submit().text
        assert admin.describe_group("billing").lag == 5


@pytest.mark.parametrize("concurrency", [1, 4])
def test_a_pause_does_not_hide_a_handler_that_hangs(broker, browser, monkeypatch, concurrency):
    monkeypatch.setattr(diagnosis, "STALLED_AFTER_S", 1)
    send(broker, 1)
    settings = {"max_processing_ms": 1_000, "max_attempts": 1_000}
    with slow_call(broker.address, concurrency=concurrency, **settings):
        browser.wait_for("/", "1 group needs attention")
        browser.open("/groups/billing/pause").submit()
        browser.wait_for("/groups/billing", "Resume")
        assert "1 group needs attention" in browser.open("/").text


def test_nothing_is_redriven_for_a_deleted_group_without_a_choice(broker, browser, admin):
    fail_records(broker.address, {b"one": "no"})
    admin.delete_group("billing")
    (letter,) = admin.list_dead_letters("orders", "billing")
    redrive = browser.open("/dead-letters/orders/billing/redrive")
    resend = browser.open(
        "/dead-letters/orders/billing/resend", partition=letter.partition, offset=letter.offset
    )
    for form in (redrive, resend):
        assert "nobody would get the records: group 'billing' does not exist" in form.text
        assert "try again" not in form.text
        assert "<select" not in form.html
        assert "checked" not in form.html
        assert "nothing was sent" in form.submit(value="two").text
    assert "Redrove 1 record" in redrive.submit(receivers="all").text


@pytest.mark.parametrize("limit", ["84h", "151s"])
def test_a_retention_is_shown_as_it_was_entered(browser, limit):
    page = browser.open("/topics/orders/settings").submit(**{"retention.ms": limit})
    assert f"the records older than {limit}," in page.text


def test_a_setting_names_the_groups_that_would_lose_records(broker, browser, admin):
    send(broker, 7)
    admin.reset_group("billing", "orders", {0: 2, 1: 0}, create=True)
    page = browser.open("/topics/orders/settings").submit(**{"retention.bytes": "0"})
    assert "Group billing would lose 5 unprocessed records." in page.text
    assert admin.describe_topic("orders").config["retention.bytes"] == "-1"
    accepted = page.text.partition("I accept that ")[2].partition(" An empty field")[0]
    assert "Set retention.bytes" in page.submit(accepted=accepted, **{"retention.bytes": "0"}).text


def test_the_counts_agree_after_a_correction_and_a_rewind(broker, browser, admin):
    def handle(record):
        return json.loads(record.value)["price"]

    def run():
        settings = {"group_id": "billing", "bootstrap_servers": broker.address, "max_attempts": 1}
        with Consumer("orders", **settings) as consumer:
            consumer.run(handle, until_end=True)

    with BatchProducer(broker.address) as producer:
        for value in [b"{}"] * 3 + [b'{"price":1}'] * 9:
            producer.send("orders", value, partition=0)
    run()
    admin.resend_dead_letter("orders", "billing", 0, 0, b'{"price":1}')
    run()
    admin.reset_group("billing", "orders", "earliest")
    run()
    until(lambda: admin.count_dead_letters("orders", "billing", pending=True) == 6)
    page = browser.open("/dead-letters/orders/billing")
    assert "Why they failed 3 records, with 6 dead letters" in page.text
    assert "'price' 3 Redrive these" in page.text
    assert "Records 3, oldest first" in page.text
    assert "Redrive 3 records" in page.follow("Redrive all").text


def test_a_download_from_a_deleted_offset_fails(broker, browser, admin):
    send(broker, 10)
    admin.delete_records("orders", 0, 4)
    for path in ("/topics/orders", "/topics/orders/download"):
        page = browser.open(path, start="offset", offset=3, partitions=0)
        assert page.status == 400
        assert "the range is incomplete" in page.text
    whole = browser.open("/topics/orders/download", start="offset", offset=4, partitions=0)
    assert whole.html.count("\n") == 6


def test_a_topics_deletion_names_the_groups_that_lose_records(broker, browser, admin):
    send(broker, 3)
    handle_all(broker, lambda _record: None)
    send(broker, 4)
    admin.reset_group("mail", "orders", "earliest", create=True)
    page = browser.open("/topics/orders/delete")
    assert "Group billing would lose 4 unprocessed records." in page.text
    assert "Group mail would lose 7 unprocessed records." in page.text


def test_a_request_with_nothing_to_do_says_so(broker, browser):
    fail_records(broker.address, {b"one": "no"})
    pause, resume, redrive = (
        browser.open(path)
        for path in (
            "/groups/billing/pause",
            "/groups/billing/resume",
            "/dead-letters/orders/billing/redrive",
        )
    )
    for form in (pause, resume, redrive):
        assert "Nothing changed" not in form.submit().text
        again = form.submit()
        assert "Nothing changed" in again.text
        assert "notice ok" not in again.html


@pytest.mark.parametrize("fails_all", [True, False])
def test_stop_waiting_gives_up_the_records_that_wait(
    broker, browser, admin, monkeypatch, fails_all
):
    monkeypatch.setattr(policy, "MINUTE_MS", 2_000)  # after which one waiting record is reported

    def handle(record):
        if fails_all or record.key == b"bad":
            raise ConnectionRefusedError("the database is down")

    def has_reported():
        producer.send("orders", b"x", b"good", partition=1).result()
        group = admin.describe_group("billing")
        is_paused = any(member.is_paused for member in group.members)
        return "the database is down" in group.why and is_paused == fails_all

    admin.reset_group("billing", "orders", "earliest", create=True)
    options = {"retry_order": "continue", "retry_backoff_ms": 10}
    with (
        BatchProducer(broker.address) as producer,
        Consumer("orders", group_id="billing", bootstrap_servers=broker.address, **options) as one,
    ):
        for _ in range(5):
            producer.send("orders", b"x", b"bad", partition=0).result()
        worker = threading.Thread(target=one.run, args=(handle,))
        worker.start()
        try:
            until(has_reported)
            page = browser.wait_for("/groups/billing", "Stop waiting")
            assert "may now use their attempts" in page.follow("Stop waiting").submit().text
            until(lambda: admin.count_dead_letters("orders", "billing"))
        finally:
            one.close()
            worker.join()


def test_the_newest_records_and_a_time_cover_all_partitions(broker, browser, admin):
    admin.add_partitions("orders", 100)
    send(broker, 1, partition=99)
    assert "1 record" in browser.open("/topics/orders", start="time", time="2020-01-01").text
    assert "1 record" in browser.open("/topics/orders").text
    assert (
        "1 record in partitions 0, 1, 99 of"
        in browser.open("/topics/orders", partitions="99, 0-1").text
    )


def test_a_reset_that_would_count_outputs_twice_names_the_offsets(broker, browser, admin):
    admin.delete_topic("orders")
    repair(broker.address)
    page = browser.open("/groups/table/reset", topic="sums", to="earliest")
    assert "with the offsets 0=" in page.text
    assert "Reset to these offsets" not in page.text
    page = browser.open("/groups/table/reset", topic="sums", to="earliest", repeats="on")
    assert "Reset group table" in page.submit().text
    assert admin.describe_group("table").lag == 10
