"""No reader can tell the history from the log."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol import messages as m
from ringlog.client.runtime.config import ClientConfig
from tests.features.backup.conftest import contents
from tests.features.console.conftest import Browser, console_for
from tests.features.metrics.scraping import Scrape
from tests.features.tiering.conftest import (
    EPOCH_MS,
    TIERED,
    alter,
    create,
    fill,
    kafka_values,
    offload,
    rounds_until,
    rows,
    start,
    value_of,
    values_in,
)
from tests.fixtures.waiting import until


def search(broker, time_ms):
    request = m.ListOffsetsRequest([m.ListOffsetsPartition("t", b"", 0, time_ms)])
    with closing(Client(ClientConfig((broker.address,)))) as client:
        (result,) = client.call(AtLeader("t", 0), request).expect(m.ListOffsetsResponse).results
    assert result.error is None
    return result.offset, result.timestamp_ms


def test_searches_and_exact_ranges_find_what_they_found_in_the_log(site):
    rng = random.Random(1)
    times = [number + rng.choice([0, 0, 0, 30]) for number in range(400)]
    times[41] = 9_000  # the largest, but deleted
    times[150] = times[290] = 5_000
    times[250] = 60  # late, and not the first of its batch

    def observe():
        wanted = [m.MAX_TIMESTAMP, *range(EPOCH_MS, EPOCH_MS + 500, 23), EPOCH_MS + 5_001]
        begin, end = (datetime.fromtimestamp((EPOCH_MS + one) / 1000, UTC) for one in (50, 100))
        with Consumer(bootstrap_servers=broker.address) as consumer:
            exact = sorted(
                (one.partition, one.offset)
                for one in consumer.replay("t", begin, end, require_complete=False)
            )
        return [search(broker, one) for one in wanted], exact

    with start(site) as broker, Admin(broker.address) as admin:
        create(broker, local_retention_bytes=-2)
        fill(broker, time_of=times.__getitem__)
        site.now(broker)
        admin.delete_records("t", 0, 42)  # inside a batch
        before = observe()
        alter(broker, TIERED)
        offload(broker)
        assert observe() == before
    assert [offset for offset, _ in before[0][:2]] == [150, 42]
    assert (0, 250) in before[1]


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_group_retries_and_dead_letters_old_records(site, mode):
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker)
        fill(broker)
        offload(broker)
        seen = []
        settings = {"group_id": "g", "max_attempts": 2, "group_mode": mode}
        with Consumer("t", bootstrap_servers=broker.address, **settings) as consumer:

            def is_done():
                for record in consumer.poll(0.1):
                    seen.append(record.value)
                    (consumer.nack if record.value == value_of(1, 7) else consumer.ack)(record)
                return len(seen) > 800 and "t.g.dlq" in admin.list_topics()

            until(is_done, lambda: len(seen))
            (letter,) = until(lambda: admin.list_dead_letters("t", "g"))
        assert letter.record.value == value_of(1, 7)
        assert (len(seen), len(set(seen))) == (801, 800)


def test_an_aborted_transaction_across_the_local_start_stays_hidden(site):
    with start(site, kafka_listen="127.0.0.1:0") as broker:
        create(broker, 1)
        with BatchProducer(broker.address, transactional_id="x") as producer:
            with producer.transaction() as tx:
                tx.send("t", b"committed")
            with suppress(KeyError), producer.transaction() as tx:
                for first in range(0, 200, 20):
                    fill(broker, range(first, first + 20), [0])
                    for _ in range(9):
                        tx.send("t", b"aborted" * 100).result()
                site.now(broker)
                raise KeyError
        before = contents(broker)
        offload(broker)
        assert contents(broker) == before
        assert len(before[0]) == 201
        assert kafka_values(broker.server.kafka_endpoint, 201, [0]) == values_in(before[0])


def test_readers_at_many_places_share_a_cache_that_is_too_small(site):
    with start(site, history_cache_bytes=1 << 20) as broker, ThreadPoolExecutor(3) as pool:
        create(broker, 20, local_retention_bytes=0)
        fill(broker, range(40), range(20))
        before = contents(broker)
        rounds_until(broker, lambda: not any(row.size_bytes for row in rows(broker)))
        assert list(pool.map(contents, [broker] * 3)) == [before] * 3


def test_operators_see_both_sizes_and_the_old_records(site):
    with start(site, metrics_listen="127.0.0.1:0") as broker:
        create(broker, 1)
        fill(broker, partitions=[0])
        listener = str(broker.server.metrics_endpoint)
        assert Scrape(listener)("history_waiting_bytes", topic="t") > 150_000
        offload(broker)
        (row,) = rows(broker)
        assert Scrape(listener)("history_bytes", topic="t") == row.remote_bytes > 200_000
        assert Scrape(listener)("retained_records", topic="t") == 400
        text = site.run("topic", "describe", "t", "-b", broker.address)[1]
        assert str(row.remote_bytes) in text.replace(",", "")
        with console_for(broker.address) as url, Browser(url) as browser:
            assert "Remote size" in browser.open("/topics/t/partitions").text
        text = site.run(
            "consume", "t", "--from-beginning", "--max-records", 1, "-b", broker.address
        )[1]
        assert "<record 0-0>" in text
