"""The short path of `client.producer.sending.lone_sender`, taken by an asyncio task."""

import math

from ringlog.client.aio.waiting import LoopWaiter, wait_until_readable
from ringlog.client.producer.batching.accumulator import Record, Topic
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.sending.io_driver import ProducerAgent
from ringlog.client.producer.serializers import HeadersLike
from ringlog.client.producer.sync import BatchProducer
from ringlog.client.runtime import forks
from ringlog.client.runtime.steps import run_in_task


async def send_alone(
    agent: ProducerAgent, topic: Topic, record: Record, timeout: float
) -> Delivery | None:
    """Try to send a record whose partition is chosen. Its delivery may not be done yet.

    Return None, without having awaited anything, if the record was not accepted. Cancellation does
    not stop the delivery.
    """
    if agent.lone is None:
        return None
    steps = agent.lone.send_record(
        topic, record.partition, record, 1000 * timeout, wait_until_readable
    )
    batch = await run_in_task(steps)
    return None if batch is None else Delivery(batch, 0)


class SharedProducer(BatchProducer):
    """A producer for pub/sub, which serves threads and the tasks of any event loop."""

    async def store_alone(self, topic: str, value: bytes, headers: HeadersLike) -> bool:
        """Store a record on the short path, without blocking the loop.

        Return False if it was not accepted and needs `send`. Raises what `send` or its delivery
        would.
        """
        forks.notice()
        send_path = self._send_path
        record = send_path.record_of(topic, value, None, headers)
        cached = send_path.cached_topic(topic, record, None)
        if cached is None or not self._agent.is_connected:
            return False
        record.partition = send_path.choose_partition(cached, record, None)
        if (delivery := await send_alone(self._agent, cached, record, math.inf)) is None:
            return False
        if not delivery.done():  # the I/O thread has taken over
            waiter = LoopWaiter()
            delivery.add_done_callback(lambda _: waiter.release())
            delivery.batch.on_wait()
            await waiter.future
        delivery.result(0)
        return True
