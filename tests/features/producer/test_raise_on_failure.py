"""A program cannot end normally after it has lost records."""

import asyncio

import pytest

from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, DeliveryFailed
from ringlog.client.errors import BatchTooLarge, ClientClosed, RecordTooLarge
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import until

TOO_LARGE = bytes(5000)


@pytest.fixture(autouse=True)
def small_topic(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("t", config={"max.message.bytes": 1024})


@pytest.fixture
def producer(broker, clients):
    made = clients.producer(broker.address)
    yield made
    made.close()


def test_flush_raises_once_for_the_failures_so_far(producer):
    for value in (TOO_LARGE, b"fits", TOO_LARGE):
        producer.send("t", value)
    with pytest.raises(DeliveryFailed, match=r"failed to deliver 2 record\(s\)") as caught:
        producer.flush()
    assert isinstance(caught.value.__cause__, BatchTooLarge | RecordTooLarge)
    producer.send("t", b"fits")
    producer.flush()
    producer.send("t", TOO_LARGE)
    with pytest.raises(DeliveryFailed, match=r"1 record\(s\)"):
        producer.flush()


def test_close_raises_and_still_closes(producer):
    producer.send("t", TOO_LARGE)
    with pytest.raises(DeliveryFailed):
        producer.close()
    with pytest.raises(ClientClosed):
        producer.send("t", b"")


@pytest.mark.parametrize("error", [None, SystemExit(0), KeyError("of the application")])
@pytest.mark.parametrize("is_async", [False, True])
def test_block_raises_at_its_end_unless_it_has_failed_itself(broker, error, is_async):
    def block():
        with BatchProducer(broker.address) as producer:
            producer.send("t", TOO_LARGE)
            if error:
                raise error

    async def async_block():
        async with AsyncBatchProducer(broker.address) as producer:
            await producer.send("t", TOO_LARGE)
            if error:
                raise error

    with pytest.raises(KeyError if isinstance(error, KeyError) else DeliveryFailed):
        asyncio.run(async_block()) if is_async else block()


def test_nothing_is_raised_if_that_is_turned_off(broker, clients):
    with clients.producer(broker.address, raise_on_failure=False) as quiet:
        quiet.send("t", TOO_LARGE)
        quiet.flush()
        assert quiet.metrics().records_failed == 1


def test_a_failure_that_the_program_has_seen_does_not_raise_again(producer):
    seen = []
    looked_at, called_back, _ignored = (producer.send("t", TOO_LARGE) for _ in range(3))
    called_back.add_done_callback(seen.append)
    assert looked_at.exception()
    with pytest.raises(BatchTooLarge):
        producer.send_and_wait("t", TOO_LARGE, timeout=30)
    with pytest.raises(DeliveryFailed, match=r"deliver 1 record\(s\)"):
        producer.flush()
    assert seen


def test_send_raises_only_once_the_delivery_is_dropped(broker, producer):
    with Admin(broker.address) as admin:
        admin.create_topic("other")
    kept = producer.send("t", TOO_LARGE)
    until(kept.done)
    producer.send("t", b"the program can still look").result()
    del kept
    producer.send("other", b"this topic has lost nothing").result()

    def is_refused():
        try:
            producer.send("t", b"fits").result()
        except DeliveryFailed as error:
            return "this record was not sent" in str(error)
        return False

    until(is_refused)
    producer.flush()


def test_the_failures_of_a_bulk_send_are_seen_together(broker):
    with BatchProducer(broker.address) as producer:
        sent = producer.send_many("t", [TOO_LARGE, *[b"fits"] * 10_000, TOO_LARGE])
        until(sent.done)
        assert "2 failed" in repr(sent)
        assert list(sent.failures()) == [0, 10_001]
        producer.send_many("t", [b"fits", TOO_LARGE])
        with pytest.raises(DeliveryFailed, match=r"deliver 1 record\(s\)"):
            producer.flush()


BEGIN = """
import asyncio, atexit, multiprocessing, sys, warnings
from ringlog.client import AsyncBatchProducer, BatchProducer
warnings.simplefilter("ignore")
atexit.register(print, "cleaned up")

def send(**settings):
    global producer
    producer = BatchProducer(sys.argv[1], **settings)
    return producer.send("t", bytes(5000))

async def send_async():
    global producer
    producer = AsyncBatchProducer(sys.argv[1])
    await producer.send("t", bytes(5000))
"""
IN_CHILD = """
child = multiprocessing.get_context("fork").Process(target=send)
child.start()
child.join()
sys.exit(child.exitcode)
"""


@pytest.mark.parametrize(
    ("program", "code"),
    [
        ("send()", 120),
        ("send(); del producer", 120),
        ("asyncio.run(send_async())", 120),
        ("asyncio.new_event_loop().run_until_complete(send_async())", 120),
        (IN_CHILD, 120),
        ("send(); raise KeyError", 1),
        ("send().exception()", 0),
        ("send(raise_on_failure=False)", 0),
    ],
)
def test_a_process_that_ends_with_lost_records_fails(broker, program, code):
    ended = run_program(BEGIN + program, broker.address)
    assert (ended.returncode, ended.stdout) == (code, "cleaned up\n"), ended.stderr
