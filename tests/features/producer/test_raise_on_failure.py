"""A program cannot end normally after it has lost records."""

import asyncio
import gc
import platform

import pytest

from ringlog import speedups
from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, DeliveryFailed
from ringlog.client.errors import BatchTooLarge, ClientClosed, DeadlineExceeded, RecordTooLarge
from tests.fixtures.cutting_proxy import CuttingProxy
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
    # If the program dropped a failed delivery, the next `send` could raise instead.
    _kept = [producer.send("t", value) for value in (TOO_LARGE, b"fits", TOO_LARGE)]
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
    with pytest.raises(DeliveryFailed, match=r"deliver 2 record\(s\)"):
        producer.flush()
    assert seen


def test_a_callback_that_asks_for_the_error_has_seen_it(broker):
    errors = []

    async def note(delivery):
        errors.append(await delivery.exception())

    async def main():
        async with AsyncBatchProducer(broker.address) as producer:
            for end in (producer.flush, producer.close):
                delivery = await producer.send("t", TOO_LARGE)
                delivery.add_done_callback(lambda one: tasks.append(asyncio.create_task(note(one))))
                await end()

    tasks = []
    asyncio.run(main())
    with BatchProducer(broker.address) as producer:
        producer.send("t", TOO_LARGE).add_done_callback(lambda one: errors.append(one.exception()))
    assert [type(error) for error in errors] == [BatchTooLarge] * 3


@pytest.mark.parametrize("wait", ["result", "exception", "task", "cancelled", "send_and_wait"])
def test_a_wait_that_has_ended_early_has_seen_nothing(broker, wait):
    def block(proxy):
        with BatchProducer(proxy.address) as producer:
            producer.send("t", b"").result()
            proxy.pause()
            with pytest.raises(DeadlineExceeded):
                getattr(producer.send("t", TOO_LARGE), wait)(0.01)
            proxy.restore()

    async def async_block(proxy):
        async with AsyncBatchProducer(proxy.address) as producer:
            await producer.send_and_wait("t", b"", timeout=30)
            proxy.pause()
            if wait == "send_and_wait":
                waiting = producer.send_and_wait("t", TOO_LARGE, timeout=30)
            else:
                delivery = await producer.send("t", TOO_LARGE)
                waiting = delivery.result(0.01) if wait == "task" else delivery
            with pytest.raises((DeadlineExceeded, TimeoutError)):
                await asyncio.wait_for(waiting, 0.1)
            proxy.restore()

    with CuttingProxy(broker.address) as proxy, pytest.raises(DeliveryFailed, match="1 record"):
        block(proxy) if wait in ("result", "exception") else asyncio.run(async_block(proxy))


@pytest.fixture
def no_garbage_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_garbage_collector")
@pytest.mark.parametrize("values", [[TOO_LARGE], [b"fits", TOO_LARGE]], ids=["whole", "split"])
def test_send_raises_only_once_the_delivery_is_dropped(broker, producer, values):
    with Admin(broker.address) as admin:
        admin.create_topic("other")
    kept = producer.send_many("t", values)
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
import asyncio, atexit, multiprocessing, os, sys, time, warnings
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
KNOWS_CODE = speedups.COMPILED and platform.libc_ver()[0] == "glibc"


@pytest.mark.parametrize(
    ("program", "code"),
    [
        ("send()", 120),
        ("send(); del producer", 120),
        ("asyncio.run(send_async())", 120),
        ("asyncio.new_event_loop().run_until_complete(send_async())", 120),
        (IN_CHILD, 120),
        ("send(); raise KeyError", 1),
        ("send(); sys.exit(0)", 120),
        ("send(); raise SystemExit(3)", 3 if KNOWS_CODE else 120),
        ("send().add_done_callback(bool)", 120),
        ("send().add_done_callback(lambda delivery: delivery.exception())", 0),
        ("send().exception()", 0),
        ("send(raise_on_failure=False)", 0),
    ],
)
def test_a_process_that_ends_with_lost_records_fails(broker, program, code):
    ended = run_program(BEGIN + program, broker.address)
    assert (ended.returncode, ended.stdout) == (code, "cleaned up\n"), ended.stderr


@pytest.mark.skipif(not KNOWS_CODE, reason="otherwise the code depends on sys.stdout")
def test_restoring_stdout_at_exit_does_not_hide_the_loss(broker):
    first = "import atexit, sys; atexit.register(setattr, sys, 'stdout', sys.stdout)"
    ended = run_program(first + BEGIN + "send()", broker.address)
    assert ended.returncode == 120
    assert "records were lost: failed to deliver 1 record" in ended.stderr


HUNG_CALLBACK = """
import threading
from ringlog.client.network import shutdown
shutdown.DRAIN_S = 0.2
producer = BatchProducer(sys.argv[1])
producer.send("t", "").result()
hangs = threading.Event()
def hang(_):
    if threading.current_thread() is not threading.main_thread():
        hangs.set()
        time.sleep(60)
while not hangs.wait(0.05):
    producer.send("t", "").add_done_callback(hang)
producer.send("t", "")
"""


@pytest.mark.parametrize("end", ["", "os._exit(0)"])
def test_records_behind_a_callback_that_hangs_are_lost(broker, end):
    ended = run_program(BEGIN + HUNG_CALLBACK + end, broker.address)
    assert ended.returncode == 120, ended.stderr


IN_CALLBACK = """
producer = BatchProducer(sys.argv[1])
producer.send("t", "").result()
def leave(_):
    {}
    os._exit(0)
producer._client.post(leave)
time.sleep(60)
"""
IN_LOOP = """
async def main():
    await send_async()
    os._exit(0)
asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("program", "code"),
    [
        ("send(); os._exit(0)", 120),
        ("send(); os._exit(3)", 3),
        ("send().exception(); os._exit(0)", 0),
        (
            IN_CHILD.replace("=send", "=lambda: (send(), sys.exit(3))").replace(
                "sys.exit(c", "os._exit(c"
            ),
            3,
        ),
        (IN_CALLBACK.format("producer.send('t', '')"), 120),
        (IN_CALLBACK.format("pass"), 0),
        (IN_LOOP, 120),
    ],
)
def test_so_does_a_process_that_skips_its_exit_functions(broker, program, code):
    ended = run_program(BEGIN + program, broker.address)
    assert (ended.returncode, ended.stdout) == (code, ""), ended.stderr
