"""A FastStream application: it publishes COUNT records, and prints those that its handler gets.

Usage: python faststream_app.py ADDRESS TOPIC GROUP COUNT
"""

import asyncio
import sys

from faststream import AckPolicy
from faststream.kafka import KafkaBroker


async def main(address, topic, group, count):
    broker = KafkaBroker(address, logger=None)
    received = asyncio.Queue()

    @broker.subscriber(
        topic, group_id=group, auto_offset_reset="earliest", ack_policy=AckPolicy.ACK
    )
    async def handle(number: int):
        received.put_nowait(number)

    async with broker:
        await broker.start()
        for text in map(str, range(int(count))):
            await broker.publish(int(text), topic, key=text.encode(), headers={"number": text})
        for _ in range(int(count)):
            sys.stdout.write(f"{await received.get()}\n")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
