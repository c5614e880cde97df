"""What the console says before a change is what the change does, and it hides no record."""

import html
import json
import re

import httpx
import pytest

from ringlog.client import BatchProducer, Consumer, RejectRecord
from ringlog.schemas import AvroSerializer
from ringlog.services.console import browse, download
from tests.fixtures.clients import read
from tests.fixtures.console import console_for, fail_records
from tests.fixtures.schema_registry import registry_for
from tests.fixtures.waiting import until


def send(broker, count, partition=0):
    with BatchProducer(broker.address) as producer:
        for number in range(count):
            producer.send("orders", b"%d" % number, partition=partition)


def handle_all(broker, handler):
    with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
        consumer.run(handler, until_end=True)


def test_a_reset_repeats_as_many_records_as_its_preview_says(broker, browser):
    send(broker, 61)
    with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
        for record in read(consumer, 61)[1:]:  # the first one is stuck
            consumer.ack(record)
    preview = browser.open("/groups/billing/reset", topic="orders", to="earliest")
    assert "process 60 records again and skip 0 records" in preview.text
    assert "repeats 60 records" in preview.text
    assert "Reset group billing" in preview.submit().text
    offsets = []
    handle_all(broker, lambda record: offsets.append(record.offset))
    assert sorted(offsets) == list(range(61))

    stale = preview.submit()  # the stuck record would now repeat too
    assert "nothing was reset" in stale.text
    assert "process 61 records again" in stale.text


def test_a_group_is_paused_reset_and_resumed(broker, browser, admin):
    with Consumer("orders", group_id="billing", bootstrap_servers=broker.address):
        form = browser.wait_for("/groups/billing", "Pause").follow("Pause")
        page = form.submit(reason="bad release")
        assert admin.describe_group("billing").pause.reason == "bad release"
        assert not page.links("Pause")
        preview = browser.wait_for("/groups/billing/reset?topic=orders&to=earliest", "Reset to")
        assert 'name="force"' not in preview.html
        assert "Reset group billing" in preview.submit().text
        assert page.follow("Resume").submit().links("Pause")
        assert admin.describe_group("billing").pause is None


def test_a_compacted_topic_can_be_forced_to_grow(broker, browser, admin):
    admin.create_topic("prices", config={"cleanup.policy": "compact"})
    with BatchProducer(broker.address) as producer:
        producer.send("prices", "1", "tea")
    form = browser.open("/topics/prices/partitions")
    assert 'name="force"' in form.html
    assert "its keys would map to other partitions" in form.submit(total=9).text
    assert "now has 9 partitions" in form.submit(total=9, force="on").text


def test_a_deletion_counts_scheduled_records_and_late_ones(broker, browser, admin):
    with BatchProducer(broker.address) as producer:
        for _ in range(50):
            producer.schedule("orders", b"later", delay_ms=3_600_000)
        producer.flush()
        form = browser.open("/topics/orders/delete")
        assert "50 scheduled records" in form.text
        producer.schedule("orders", b"later", delay_ms=3_600_000).result()
    form = form.submit(confirm="orders")
    assert "51 scheduled records" in form.text
    send(broker, 3)
    form = form.submit(confirm="orders")
    assert "nothing was deleted" in form.text
    assert "up to 3 records" in form.text

    send(broker, 1)  # a topic that never rests can still be deleted
    assert "Also delete the records that arrive" in form.text
    assert "Deleted topic" in form.submit(confirm="orders", growing="on").text
    assert "orders" not in admin.list_topics()


@pytest.mark.parametrize("partition", [0, 1])
def test_a_download_that_retention_overtakes_fails(broker, browser, admin, monkeypatch, partition):
    for number in (0, 1):
        send(broker, 100, number)
    read_range = browse.read_range

    def read_then_delete(*arguments):
        records = read_range(*arguments)
        admin.delete_records("orders", partition, 50)
        return records

    monkeypatch.setattr(download, "CHUNK_BYTES", 1)
    monkeypatch.setattr(browse, "_MAX_CHUNK_RECORDS", 10)
    monkeypatch.setattr(browse, "read_range", read_then_delete)
    with pytest.raises(httpx.TransportError):
        browser.open("/topics/orders/download")


def test_pages_name_the_transaction_that_records_wait_for(broker, browser, monkeypatch):
    monkeypatch.setattr(download, "TRANSACTION_WAIT_S", 0)
    with (
        BatchProducer(broker.address, transactional_id="payroll") as producer,
        producer.transaction() as transaction,
    ):
        transaction.send("orders", "undecided", partition=0)
        browser.wait_for("/topics/orders", "1 offset of orders-0")
        send(broker, 2)
        for path in ("", "?key=a", "/download", "/records/0/2", "/search/events?text=a"):
            text = browser.open(f"/topics/orders{path}").text
            assert "3 offsets of orders-0 cannot be read until the transaction of payroll" in text
        assert browser.open("/topics/orders/download").status == 400
        assert browser.open("/topics/orders/download", partitions=1).status == 200
    monkeypatch.undo()
    assert len(browser.open("/topics/orders/download").html.splitlines()) == 3


def test_abort_spares_a_newer_transaction(broker, browser, admin):
    with BatchProducer(broker.address, transactional_id="payroll") as producer:
        with producer.transaction() as transaction:
            transaction.send("orders", "first", partition=0)
            page = browser.wait_for("/transactions", "payroll")
            (old,) = admin.list_transactions()
        with producer.transaction() as transaction:
            transaction.send("orders", "second", partition=0)
            until(lambda: [one for one in admin.list_transactions() if one.state == "open"])
            assert "nothing was aborted" in page.submit().text
            assert not admin.abort_transaction("payroll", began_ms=old.began_ms)
    browser.wait_for("/topics/orders", "second")


def test_a_search_keeps_the_chosen_type_of_dead_letters(broker, browser, admin):
    fail_records(broker.address, {b"a": "KeyError: card", b"b": "ValueError: card"})
    page = browser.open("/dead-letters/orders/billing").follow("KeyError")
    fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="(\w+)"', page.html))
    page = browser.open("/dead-letters/orders/billing", search="card", **fields)
    assert page.links("Discard all") == page.links("Discard these") == page.links("Purge") == []
    page.follow("Discard the matches").submit(confirm="billing")
    (left,) = admin.list_dead_letters("orders", "billing", pending=True)
    assert left.reason == "ValueError: card"


def test_rejections_are_one_type_and_no_redrive_is_offered_that_must_fail(broker, browser, admin):
    def reject(record):
        raise RejectRecord(f"no customer {'abc'[record.offset]}")

    send(broker, 3)
    handle_all(broker, reject)
    page = browser.open("/dead-letters/orders/billing")
    assert "RejectRecord 3" in page.follow("Redrive these").text
    admin.delete_group("billing")
    preview = page.follow("Redrive all")
    assert re.findall(r'name="receivers" value="(\w+)" required', preview.html) == ["all"]
    assert not preview.submit(receivers="all").links("Redrive all")


@pytest.mark.parametrize(
    "key", [json.dumps({"name": "Zoë 東京"}).encode(), b"\xff\x00\nA", b"\x00\x00\x00\x07"]
)
def test_a_key_is_found_as_the_pages_show_it(broker, browser, key):
    with BatchProducer(broker.address) as producer:
        producer.send("orders", "wanted", key, partition=0)
        producer.send("orders", "other", b"\xfe", partition=0)
    in_list = re.findall(r"<dt>Key</dt><dd>(.*)</dd>", browser.open("/topics/orders").html)[-1]
    block = re.search(r"(?s)<pre.*?>\n(.*?)</pre>", browser.open("/topics/orders/records/0/0").html)
    on_page = re.sub(r"<.*?>", "", block[1]).replace("\n", " ")  # as a text field pastes it
    for shown in map(html.unescape, (in_list, on_page)):
        assert "1 record with this key" in browser.open("/topics/orders", key=shown).text, shown
        text = "ff 00 0a" if shown.startswith("00000000") else shown
        assert "1 found" in browser.open("/topics/orders/search/events", text=text).text, text


def test_a_key_and_a_value_with_a_schema_are_found_and_downloaded(broker, admin, browser_for):
    with (
        registry_for(broker.address) as registry,
        console_for(broker.address, registry=registry) as url,
        browser_for(url) as browser,
    ):
        encode = AvroSerializer(registry, "orders-value", dict[str, str])
        with BatchProducer(broker.address) as producer:
            producer.send("orders", encode({"item": "thé"}), encode({"name": "Zoë"}))
        (key,) = re.findall(r"<dt>Key</dt><dd>(.*)</dd>", browser.open("/topics/orders").html)
        page = browser.open("/topics/orders", key=html.unescape(key))
        assert "thé" in str(json.loads(page.follow("Download JSON Lines").html)["value"])


def test_a_change_of_compaction_says_what_it_deletes(browser, admin):
    def save(changes):
        asked = browser.open("/topics/orders/settings").submit(**changes)
        assert admin.describe_topic("orders").config["cleanup.policy"] != changes["cleanup.policy"]
        (loss,) = re.findall(r'name="accepted" value="([^"]*)"', asked.html)
        assert "Set " in asked.submit(accepted=loss, **changes).text
        return loss

    turned_on = save({"cleanup.policy": "compact"})
    assert turned_on == "compaction would delete all but the newest record of each key"
    turned_off = save({"cleanup.policy": "delete", "retention.ms": "30d"})
    assert "the records older than 30d, even the latest of a key" in turned_off
    assert "Set " in browser.open("/topics/orders/settings").submit(**{"retention.ms": "90d"}).text
