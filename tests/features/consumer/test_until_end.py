"""`run(handler, until_end=True)` in the blocking and asyncio consumers."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import Admin, Consumer
from ringlog.client.errors import InvalidArgument, UnknownTopic
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import fill, make_topic, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with InProcessBroker(tmp_path_factory.mktemp("broker")) as broker:
        yield broker.address


@pytest.fixture
def name(tmp_path):
    """A name for this test's topic and group."""
    return tmp_path.name


def drain(consumer):
    seen = []
    consumer.run(lambda record: seen.append(int(record.value)), 3, until_end=True)
    return sorted(seen)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_returns_after_retries_and_dead_letters_are_stored(address, clients, name, mode):
    make_topic(address, name, 1200, partitions=3)
    done = []

    def handle(record):
        if record.value == b"7" or (record.value == b"1199" and record.attempt == 1):
            raise ValueError("failed")
        done.append(int(record.value))

    settings = {"group_mode": mode, "max_attempts": 2, "retry_backoff_ms": 100}
    with clients.consumer(address, name, group_id=name, **settings) as consumer:
        consumer.run(handle, 4, until_end=True)
        with Admin(address) as admin:
            assert [row.committed for row in admin.describe_group(name).partitions] == [400] * 3
            assert admin.count_dead_letters(name, name) == 1
    assert sorted(done) == [number for number in range(1200) if number != 7]


def test_each_call_continues_where_the_last_one_ended(address, clients, name):
    make_topic(address, name, partitions=4)
    with clients.consumer(address, name, group_id=name) as consumer:
        assert drain(consumer) == []
        fill(address, name, 2, partitions=2)
        assert drain(consumer) == [0, 1]
        assert drain(consumer) == []


def test_a_seek_back_is_processed_although_the_group_was_at_the_end(address, name):
    make_topic(address, name, 3)
    with Consumer(name, group_id=name, bootstrap_servers=address) as consumer:
        assert drain(consumer) == [0, 1, 2]
        consumer.seek_to_beginning()
        assert drain(consumer) == [0, 1, 2]
    with Consumer(group_id=name, bootstrap_servers=address) as consumer:
        consumer.subscribe(name, on_assign=lambda partitions: consumer.seek(*partitions, 1))
        assert drain(consumer) == [1, 2]


def test_new_records_do_not_keep_it_running_and_are_not_lost(address, name):
    make_topic(address, name, 1)
    seen = []

    def handle(record):
        seen.append(record.offset)
        fill(address, name, 2)

    with Consumer(name, group_id=name, bootstrap_servers=address) as consumer:
        consumer.run(handle, until_end=True)
        total = 1 + 2 * len(seen)
        consumer.run(lambda record: seen.append(record.offset), until_end=True)
    assert seen == list(range(total))


def test_waits_for_a_record_that_another_member_holds(address, name):
    make_topic(address, name, 1)
    settings = {"group_id": name, "group_mode": "shared", "bootstrap_servers": address}
    with ThreadPoolExecutor() as pool, Consumer(name, **settings) as other:
        read(other, 1)
        with Consumer(name, **settings) as consumer:
            result = pool.submit(drain, consumer)
            with pytest.raises(TimeoutError):
                result.result(0.2)
            other.close()
            assert result.result(WAIT_TIMEOUT_S) == [0]


def test_does_not_wait_for_deleted_records(address, name):
    make_topic(address, name, 2)
    with Consumer(name, group_id=name, bootstrap_servers=address) as consumer:
        assert drain(consumer) == [0, 1]
    fill(address, name, 3)
    with Admin(address) as admin:
        admin.delete_records(name, 0, 5)
    lost = []
    with Consumer(name, group_id=name, bootstrap_servers=address, on_lost=lost.append) as consumer:
        assert drain(consumer) == []
    assert [(one.from_offset, one.to_offset) for one in lost] == [(2, 5)]


def test_raises_if_the_topic_is_deleted(address, name):
    make_topic(address, name, 2)

    def handle(record):
        admin.delete_topic(name)
        until(lambda: not consumer.assignment)

    with (
        Admin(address) as admin,
        Consumer(name, group_id=name, bootstrap_servers=address) as consumer,
        pytest.raises(UnknownTopic),
    ):
        consumer.run(handle, until_end=True)


def test_close_ends_it_early(address, name):
    make_topic(address, name, 5)
    with Consumer(name, group_id=name, bootstrap_servers=address) as consumer:
        consumer.run(lambda _: consumer.close(), until_end=True)
    with Consumer(name, group_id=name, bootstrap_servers=address) as consumer:
        assert drain(consumer) == [1, 2, 3, 4]


def test_needs_a_subscription(address, name):
    with (
        Consumer(group_id=name, bootstrap_servers=address) as consumer,
        pytest.raises(InvalidArgument, match="subscribe"),
    ):
        drain(consumer)
