"""Tests of the console's topic and record pages."""

import json
import re

import msgspec
import pytest

from ringlog.client import Admin, BatchProducer, Consumer, InvalidArgument
from ringlog.services.console import browse
from ringlog.services.console.payloads import payload
from ringlog.services.console.visit import TEMPLATES
from tests.fixtures import gaps

START_MS = 1_700_000_000_000  # 2023-11-14 22:13:20 UTC


def fill(broker, count):
    """Send `v0`, `v1`, ... to alternating partitions, one second apart."""
    with BatchProducer(broker.address) as producer:
        for n in range(count):
            producer.send("orders", f"v{n}", f"k{n % 7}", None, n % 2, START_MS + 1000 * n)


def numbers(page, next_label=""):
    """The numbers in the values on a page, and on the pages after it if a label is given."""
    found = [int(n) for n in re.findall(r'<code data-label="Value">v(\d+)</code>', page.html)]
    if next_label and page.links(next_label):
        found += numbers(page.follow(next_label), next_label)
    return found


def test_create_change_grow_and_delete_a_topic(browser, admin):
    form = browser.open("/topics").follow("Create topic")
    page = form.submit(name="audit", partitions="3", **{"retention.ms": "60000"})
    assert "Created topic audit with 3 partitions" in page.text
    assert admin.describe_topic("audit").config["retention.ms"] == "60000"

    settings = page.follow("Settings")
    admin.alter_topic("audit", {"segment.ms": 5000})  # by someone else, while the form is open
    loss = "retention would delete the oldest records beyond 4KiB in each partition"
    changes = {"retention.ms": "", "retention.bytes": "4096", "segment.ms": ""}
    settings.submit(accepted=loss, **changes)
    assert set(admin.describe_topic("audit").overrides) == {"retention.bytes", "segment.ms"}

    assert "audit-4" in page.follow("Partitions").submit(total="5").text
    assert page.follow("Delete").submit(confirm="audi").status == 400
    assert "audit" in admin.list_topics()
    assert not page.follow("Delete").submit(confirm="audit").links("audit")
    assert admin.list_topics() == ["orders"]


def test_a_refused_form_explains_why_and_keeps_the_input(browser):
    page = browser.open("/new-topic").submit(name="orders", partitions="7")
    assert page.status == 400
    assert "exists" in page.text
    assert 'name="partitions" value="7"' in page.html
    page = browser.open("/topics/orders/send").submit(value="my text", headers="oops")
    assert "NAME=VALUE" in page.text
    assert "my text</textarea>" in page.html


def test_browsing_pages_through_every_record_once(broker, browser, monkeypatch):
    fill(broker, 70)
    assert numbers(browser.open("/topics/orders"), "Older") == list(range(69, -1, -1))
    assert numbers(browser.open("/topics/orders", start="oldest"), "Newer") == list(range(70))
    page = browser.open("/topics/orders", start="offset", offset=32, partitions=1)
    assert numbers(page) == [65, 67, 69]
    page = browser.open("/topics/orders", start="time", time="2023-11-14T22:14:27")
    assert numbers(page) == [67, 68, 69]
    assert numbers(browser.open("/topics/orders", key="k3")) == list(range(66, 0, -7))

    monkeypatch.setattr(browse, "SEARCH_S", -1)  # each page of a search examines one record
    page = browser.open("/topics/orders", key="k3", start="offset", offset=32)
    assert "No match so far" in page.text
    assert numbers(page, "Continue the search") == [66]


def test_bad_addresses_and_filters_are_explained(browser):
    for path, status, text in [
        ("/topics/nothing", 404, "nothing"),
        ("/topics/orders?partitions=9", 404, "its partitions are 0-1"),
        ("/topics/orders?start=offset&offset=x", 400, "enter a whole number"),
        ("/topics/orders?start=time&time=soon", 400, "is not a time"),
        ("/topics/orders?cursor=x", 400, "is not a list of offsets"),
        ("/topics/orders/records/0/5", 400, "has no record at offset 5"),
        ("/topics?page=-1", 400, "enter a whole number"),
        ("/groups/nobody", 404, "does not exist"),
        ("/nowhere", 404, "Not Found"),
    ]:
        page = browser.open(path)
        assert (page.status, text in page.text) == (status, True), (path, page.text)


def test_many_partitions_are_paged(browser, admin, monkeypatch):
    monkeypatch.setattr("ringlog.services.console.records.MAX_PARTITIONS", 64)
    admin.create_topic("wide", 70, config={"storage": "memory"})
    last = browser.open("/topics/wide/partitions").follow("Next")
    assert re.findall(r"wide-(\d+)", last.text) == [str(n) for n in range(50, 70)]
    assert "partitions 64-69 of 70" in browser.open("/topics/wide").follow("Next partitions").text


def test_a_sent_record_is_stored_and_shown_as_formatted_json(broker, browser):
    value = '{"price":1.10,\r\n"id":12345678901234567890123}'
    form = browser.open("/topics/orders").follow("Send a record")
    page = form.submit(key="anna", value=value, headers="a=b=c\r\n", partition="1")
    assert "Sent a record to orders-1 at offset 0" in page.text
    shown = "{\n  &#34;price&#34;: 1.10,\n  &#34;id&#34;: 12345678901234567890123\n}"
    assert shown in re.sub(r"</?span[^>]*>", "", page.html)
    with Consumer(bootstrap_servers=broker.address) as consumer:
        (record,) = consumer.replay("orders")
    assert (record.key, record.headers) == (b"anna", (("a", b"b=c"),))
    assert record.value == value.replace("\r", "").encode()


def test_a_large_record_is_paged_and_can_be_downloaded(broker, browser):
    value = b"x" * 1_000_000 + b"the end"
    with BatchProducer(broker.address) as producer:
        producer.send("orders", value, partition=0)
    listing = browser.open("/topics/orders")
    page = listing.follow("Open the whole record")
    assert max(len(listing.html), len(page.html)) < 50_000
    assert "the end" in page.follow("Last").text
    download = browser.get(page.links("Download value")[0])
    assert (download.content, download.headers["content-type"]) == (
        value,
        "application/octet-stream",
    )


def test_values_that_are_not_json_stay_readable():
    assert payload(b"\xff\x00A").text.split() == ["00000000", "ff", "00", "41", "..A"]
    assert payload("a\u202eb\x1b\n".encode()).text == "a\\u202eb\\x1b\n"
    assert payload(None).kind == "null"
    assert {payload(data).kind for data in (b"", b"{broken", b"[" * 5000 + b"]" * 5000)} == {"text"}
    whole = json.dumps({"a\\": ['x"y' * 9, -1.5e30, None, "é"]}, ensure_ascii=False).encode()
    for part in range(1, 9):  # a part may start or end inside a string
        shown = payload(whole, part, 11)
        assert "".join(text for _, text in shown.tokens()) == shown.text


def test_tail_streams_only_new_records(broker, browser):
    fill(broker, 2)
    with browser.stream("GET", "/topics/orders/tail/events") as stream:
        events = (json.loads(line[5:]) for line in stream.iter_lines() if line)
        next(events)  # sent once the consumer is at the end
        with BatchProducer(broker.address) as producer:
            producer.send("orders", "<b>new</b>")
        rows = next(event["html"] for event in events if event["html"].strip())
    assert rows.count("<details") == 1
    assert "&lt;b&gt;new&lt;/b&gt;" in rows


def test_escaped_json_is_shown_and_searched_as_text(broker, browser):
    with BatchProducer(broker.address) as producer:
        producer.send("orders", json.dumps(["Zoë 東京 😀", "\\u00e9 \u202e"]), partition=0)
        producer.send("orders", "東" * 200, r"not JSON: \u00e9", partition=1)
    page = browser.open("/topics/orders")
    assert page.text.count("Zoë 東京 😀") == 2  # in the line, and in the indented value
    assert page.text.count(r"\\u00e9 \u202e") == 2
    assert "東" * 160 + "…" in page.text
    assert r"not JSON: \u00e9" in page.text
    assert "1 found" in browser.get("/topics/orders/search/events", params={"text": "ZOË"}).text


def test_a_deletion_states_a_bound_on_the_records(broker, browser, monkeypatch):
    gaps.create(broker.address, [["a", "b", "c"] * 1000])
    gaps.compact(broker.address)
    assert "has up to 3,000 records." in browser.open("/topics/t/delete").text
    with (
        BatchProducer(broker.address, transactional_id="a") as producer,
        producer.transaction() as transaction,
    ):
        transaction.send("orders", "x", partition=0)
        browser.wait_for("/topics/orders/delete", "has up to 1 record.")
    describe = Admin.describe_topic

    def with_partition_down(self, name):
        topic = describe(self, name)
        down = msgspec.structs.replace(topic.partitions[-1], log_start=-1, high_watermark=-1)
        return msgspec.structs.replace(topic, partitions=(*topic.partitions[:-1], down))

    monkeypatch.setattr(Admin, "describe_topic", with_partition_down)
    text = browser.open("/topics/orders/delete").text
    assert "an unknown number of records in 1 unavailable partition, and up to" in text


def test_forms_refuse_a_topic_that_was_created_again(browser, admin):
    old = admin.describe_topic("orders").topic_uuid
    forms = [browser.open(f"/topics/orders/{to}") for to in ("delete", "settings", "partitions")]
    admin.delete_topic("orders")
    admin.create_topic("orders")
    for form in forms:
        page = form.submit(confirm="orders", total="5", **{"retention.ms": "60000"})
        assert (page.status, "deleted and created again" in page.text) == (400, True)
    with pytest.raises(InvalidArgument, match="created again"):
        admin.delete_topic("orders", topic_uuid=old)
    topic = admin.describe_topic("orders")
    assert (len(topic.partitions), topic.overrides) == (1, ())


def test_lookups_and_searches_cover_every_partition(broker, browser, admin):
    admin.create_topic("wide", 100, config={"storage": "memory"})
    with BatchProducer(broker.address) as producer:
        producer.send("wide", "v80", "anna", partition=80)
    assert numbers(browser.open("/topics/wide", key="anna")) == [80]
    assert "1 found" in browser.get("/topics/wide/search/events", params={"text": "v80"}).text


def test_a_search_finds_text_as_the_page_shows_it(broker, browser):
    with BatchProducer(broker.address) as producer:
        producer.send_many("orders", [b'{"total":1.10,"n":1}', b'{"total":1.2}', b"a\x1bb"])
    for text, count in [
        ('"total": 1.10', 1),
        ('"total":1.10', 1),
        ('1.10,   "n": 1', 1),
        (r"a\x1bb", 1),
        ("to tal", 0),
    ]:
        events = browser.get("/topics/orders/search/events", params={"text": text}).text
        assert f"{count} found among 3" in events, text


def test_help_has_no_markdown_and_errors_keep_the_case_of_names(browser):
    for path in ("/new-topic", "/topics/orders/settings"):
        text = browser.open(path).text
        assert "and keeps the latest record of each key." in text
        assert not re.search(r"`|\]\(", text)
    assert "orders-0 has no record" in browser.open("/topics/orders/records/0/5").text


def test_a_hint_shows_commands_as_code_and_other_text_as_text():
    page = TEMPLATES.from_string('{% import "parts.html" as parts %}{{ parts.advice(hint) }}')
    assert page.render(hint="run `ls <b>` & wait") == "run <code>ls &lt;b&gt;</code> &amp; wait"
