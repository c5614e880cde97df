"""A download has the records that its page selects, and is never cut short in silence."""

import csv
import json
import re

import httpx
import pytest

from ringlog.client import BatchProducer, DeadlineExceeded
from ringlog.services.console import browse, download

NEW_YEAR_MS = 1_704_067_200_000


@pytest.fixture(autouse=True)
def _orders(broker, admin):
    with BatchProducer(broker.address) as producer:
        for n in range(100):
            producer.send("orders", f"={n}", f"k&{n % 5}", None, n % 2, NEW_YEAR_MS - n % 3)


@pytest.mark.parametrize(
    ("path", "query", "expected"),
    [
        ("", {}, range(100)),
        ("", {"partitions": "1", "key": "k&0"}, range(5, 100, 10)),
        ("", {"start": "offset", "offset": "10"}, range(20, 100)),
        ("", {"start": "time", "time": "2024-01-01T00:00"}, range(0, 100, 3)),
        ("/search", {"text": "=9"}, [9, *range(90, 100)]),
    ],
)
def test_it_has_all_pages_of_the_selection(browser, path, query, expected):
    page = browser.open(f"/topics/orders{path}", **query)
    lines = page.follow("Download JSON Lines").html.splitlines()
    assert sorted(int(json.loads(line)["value"][1:]) for line in lines) == list(expected)
    file = page.follow("Download CSV")
    assert file.headers["content-disposition"] == 'attachment; filename="orders.csv"'
    cells = [row["value"] for row in csv.DictReader(file.html.splitlines())]
    assert sorted(cells) == sorted(f"'={n}" for n in expected)


def test_an_error_gets_a_page_or_fails_the_download(browser, monkeypatch):
    for query in ({"format": "xlsx"}, {"partitions": "7"}, {"start": "offset"}):
        assert 400 <= browser.open("/topics/orders/download", **query).status < 500
    read_range = browse.read_range

    def fail_in_second_partition(consumer, where, *bounds):
        if where.partition:
            raise DeadlineExceeded("no leader")
        return read_range(consumer, where, *bounds)

    monkeypatch.setattr(download, "CHUNK_BYTES", 1)
    monkeypatch.setattr(browse, "read_range", fail_in_second_partition)
    with pytest.raises(httpx.TransportError):
        browser.open("/topics/orders/download")


def test_a_time_selects_the_same_records_on_the_page_and_in_the_file(browser):
    page = browser.open("/topics/orders", start="time", time="2024-01-01T00:00", partitions=0)
    lines = page.follow("Download JSON Lines").html.splitlines()
    shown = re.findall(r'<code data-label="Value">(=\d+)</code>', page.html)
    assert shown == [json.loads(line)["value"] for line in lines]
    assert len(shown) == 17
