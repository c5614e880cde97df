"""What a web application needs from a producer: a bounded wait, and use after a fork."""

import asyncio

import pytest

from ringlog.client import AsyncBatchProducer, BatchProducer, DeliveryExpired, DeliveryUnknown
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import WAIT_TIMEOUT_S

PRELOADED = """
import os, sys, warnings
from ringlog.client import BatchProducer
warnings.filterwarnings("ignore", message=".*multi-threaded")
producer = BatchProducer(sys.argv[1], linger_ms=60_000)
producer.send("t", "first").result(60)
producer.send("t", "pending in the parent")
for generation in ("child", "grandchild"):
    if child := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    producer.send_and_wait("t", generation, timeout=60)
producer.send("t", "flushed at exit")
"""


def values(broker):
    with consumer_of(broker.address) as consumer:
        return [record.value for record in consumer.replay("t")]


def test_each_process_stores_its_own_records_once(broker):
    make_topic(broker.address, "t")
    done = run_program(PRELOADED, broker.address)
    assert (done.returncode, done.stderr) == (0, "")
    wanted = [b"first", b"pending in the parent", b"child", b"grandchild", b"flushed at exit"]
    assert sorted(values(broker)) == sorted(wanted)


@pytest.mark.parametrize("kind", [BatchProducer, AsyncBatchProducer])
def test_a_timeout_says_whether_the_record_may_be_stored(broker, kind):
    async def done(result):
        return await result if asyncio.iscoroutine(result) else result

    async def main(proxy):
        producer = kind(proxy.address)
        proxy.pause()
        with pytest.raises(DeliveryExpired, match="will not be stored"):
            await done(producer.send_and_wait("t", "never", timeout=0.1))
        proxy.restore()
        assert (await done(producer.send_and_wait("t", "one", timeout=WAIT_TIMEOUT_S))).offset == 0
        proxy.pause()
        with pytest.raises(DeliveryUnknown, match="may still be stored"):
            await done(producer.send_and_wait("t", "two", timeout=0.1))
        proxy.restore()
        await done(producer.close())

    make_topic(broker.address, "t")
    with CuttingProxy(broker.address) as proxy:
        asyncio.run(main(proxy))
    assert values(broker) == [b"one", b"two"]
