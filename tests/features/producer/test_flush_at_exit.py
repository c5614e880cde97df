"""Sent records are delivered at program exit, whatever state the producer is in."""

import pytest

from ringlog.client import Consumer, TopicPartition
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import run_program

RECORDS = 40
BEGIN = f"""
import asyncio, sys, threading, time
from ringlog.client import AsyncBatchProducer, BatchProducer

address, topic = sys.argv[1:]
values = [bytes(100_000)] * {RECORDS}
one_by_one = dict(batch_size=1, max_in_flight=1)
"""

ENDS = {
    "large-batches": """
producer = BatchProducer(address, **one_by_one)
producer.send(topic, values.pop()).result(30)
for value in values:
    producer.send(topic, value)
""",
    "a-daemon-closes": """
producer = BatchProducer(address, **one_by_one)
for value in values:
    producer.send(topic, value).add_done_callback(lambda _: time.sleep(0.01))
threading.Thread(target=producer.close, daemon=True).start()
while "closed" not in repr(producer):
    time.sleep(0.001)
""",
    "two-tasks-close": """
async def main():
    producer = AsyncBatchProducer(address, **one_by_one)
    for value in values:
        await producer.send(topic, value)
    task = asyncio.create_task(producer.close())
    await asyncio.sleep(0)
    await producer.close()

asyncio.run(main())
""",
    "a-task-leaves-with": """
async def job(sent):
    async with AsyncBatchProducer(address, **one_by_one) as producer:
        for value in values:
            await producer.send(topic, value)
        sent.set()

async def main():
    sent = asyncio.Event()
    task = asyncio.create_task(job(sent))
    await sent.wait()

asyncio.run(main())
""",
}


@pytest.mark.parametrize("end", ENDS)
def test_program_exit_loses_no_record(address: str, end: str) -> None:
    place = TopicPartition(make_topic(address, f"exit-{end}"), 0)
    done = run_program(BEGIN + ENDS[end], address, place.topic)
    assert (done.returncode, done.stderr) == (0, "")
    with Consumer(bootstrap_servers=address) as consumer:
        assert consumer.end_offsets([place]) == {place: RECORDS}
