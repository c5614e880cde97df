"""A client that exits the program, or delays its exit, does not harm the other clients."""

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from ringlog.client import AsyncBatchProducer, AsyncDelivery
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import ApiKey
from tests.fixtures.waiting import collect_garbage
from tests.unit.client.scripted_broker import ScriptedBroker

HANGING_DNS = """
import asyncio, socket, threading
from ringlog.client import Admin, AsyncAdmin
from ringlog.client.errors import NoBrokerReachable

socket.getaddrinfo = lambda *_, **__: threading.Event().wait()

async def main():
    async with AsyncAdmin("slow:1", bootstrap_timeout_ms=50) as admin:
        await admin.list_topics()

for call in (Admin("slow:1", bootstrap_timeout_ms=50).list_topics, lambda: asyncio.run(main())):
    try:
        call()
    except NoBrokerReachable:
        print("given up")
"""

LEFT_IN_A_LOOP = """
import asyncio, gc, sys
from ringlog.client import AsyncBatchProducer

async def send():
    await (await producer.send("t", b"x"))

for _ in range(3):
    producer, loop = AsyncBatchProducer(sys.argv[1]), asyncio.new_event_loop()
    loop.run_until_complete(send())
    loop.close()
    del producer, loop
    gc.collect()
"""

ONE_BROKER_UNRESPONSIVE = """
import asyncio, atexit, sys, threading

sent = []
atexit.register(lambda: print(sent))  # registered first, so it runs after the clients' exit hook

from ringlog.client import AsyncBatchProducer, BatchProducer
from ringlog.client.network import shutdown

class InOrder(list):  # replaces a set, to make the order deterministic
    add = list.append

shutdown.producers, shutdown.DRAIN_S = InOrder(), 3.0
away, other = BatchProducer(sys.argv[1]), BatchProducer(sys.argv[2])
looped, loop = AsyncBatchProducer(sys.argv[2]), asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()

def send_elsewhere(_given_up):
    sent.append(other.send("t", b"x", partition=0))
    sending = looped.send("t", b"x", partition=1)
    sent.append(asyncio.run_coroutine_threadsafe(sending, loop).result())

send_elsewhere(None)
away.send("t", b"x").add_done_callback(send_elsewhere)
"""


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 4}) as running:
        yield running


def test_program_exits_during_a_hanging_dns_lookup() -> None:
    output = subprocess.check_output([sys.executable, "-c", HANGING_DNS], text=True, timeout=20)
    assert output == "given up\n" * 2


@pytest.mark.parametrize("end", ["with", "during a wait", "left open"])
@pytest.mark.usefixtures("no_turn_by_time")
def test_exit_in_callbacks_ends_the_program_once_after_all_deliveries(
    broker: ScriptedBroker, end: str, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[int] = []
    kept: list[AsyncBatchProducer] = []
    has_gone_on = threading.Event()

    def leave(delivery: AsyncDelivery) -> None:
        events.append(delivery.batch.partition)
        asyncio.get_running_loop().call_later(0.01, has_gone_on.set)
        sys.exit(2 + len(events))

    def late(request: RequestHeader, _count: int) -> None:
        if request.api_key == ApiKey.PRODUCE:
            has_gone_on.wait(10)

    async def main() -> None:
        producer, other = AsyncBatchProducer(broker.address), AsyncBatchProducer(slow.address)
        kept.extend((producer, other))
        (await other.send("t", b"x", partition=4)).add_done_callback(leave)
        sent = [await producer.send("t", b"x", partition=number) for number in (0, 0, 1, 2, 3)]
        for delivery in sent:
            delivery.add_done_callback(leave)
        if end == "with":
            async with producer:
                pass
        elif end == "during a wait":
            await sent[0]
            await asyncio.Event().wait()

    with ScriptedBroker({"t": 5}) as slow:
        slow.script = late
        with pytest.raises(SystemExit) as exited:
            asyncio.run(main())
    assert (exited.value.code, sorted(events)) == (3, [0, 0, 1, 2, 3, 4])
    assert [len(broker.values("t", number)) for number in range(4)] == [2, 1, 1, 1]
    assert not any(one._accumulator.live for one in kept)
    del exited
    collect_garbage()
    assert caplog.text == ""


def test_producer_with_unresponsive_broker_leaves_others_time_to_flush(
    broker: ScriptedBroker,
) -> None:
    """Records that the other producers accept while waiting to be flushed are delivered too."""

    def slow(request: RequestHeader, _count: int) -> None:
        if request.api_key == ApiKey.PRODUCE:
            time.sleep(0.05)

    broker.script = slow
    with ScriptedBroker({"t": 1}) as away:
        away.script = lambda request, _: "drop" if request.api_key == ApiKey.PRODUCE else None
        command = [sys.executable, "-c", ONE_BROKER_UNRESPONSIVE, away.address, broker.address]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert (ended.returncode, ended.stdout.count("stored at offset 1")) == (120, 2), ended.stderr


def test_client_left_in_a_closed_loop_does_not_block_garbage_collection(
    broker: ScriptedBroker,
) -> None:
    subprocess.run([sys.executable, "-c", LEFT_IN_A_LOOP, broker.address], check=True, timeout=10)


CALLS_IN_FINALIZER = """
import asyncio, sys
from ringlog.client import Admin, AsyncAdmin, BatchProducer, Consumer, RinglogError

address, loop = sys.argv[1], asyncio.new_event_loop()
used, unused, consumer = Admin(address), Admin(address), Consumer("t", bootstrap_servers=address)
used_twin, unused_twin = AsyncAdmin(address), AsyncAdmin(address)
used.list_topics()
loop.run_until_complete(used_twin.list_topics())
sys.kept = used, used_twin, loop  # so that their own finalizers come later

class Reporter:
    def __del__(self):
        for call in (
            lambda: BatchProducer(address).send("t", b"bye"),
            used.list_topics,
            unused.list_topics,
            lambda: loop.run_until_complete(unused_twin.list_topics()),
            lambda: consumer.poll(60),
            lambda: loop.run_until_complete(used_twin.close()),
            consumer.close,
            used.close,
        ):
            try:
                print(call())
            except RinglogError as error:
                print(type(error).__name__)

reporter = Reporter()
"""


def test_finalizer_at_interpreter_shutdown_does_not_wait_for_threads(
    broker: ScriptedBroker,
) -> None:
    command = [sys.executable, "-c", CALLS_IN_FINALIZER, broker.address]
    output = subprocess.check_output(command, text=True, timeout=20).split()
    assert output == ["UnsupportedRuntime"] * 4 + ["ClientClosed"] + ["None"] * 3
