"""A program that runs many clients in one process, for the thundering herd test.

    python herd_of_clients.py BOOTSTRAP TOPIC PARTITIONS CLIENTS

Half of the clients consume all partitions, and half produce to all of them. The program prints
`ready` once every client has metadata. For each line of input, it then prints the total number of
metadata responses received and the number of open connections.
"""

import sys
import threading
from contextlib import ExitStack, suppress

from ringlog.client import BatchProducer, Consumer, TopicPartition
from ringlog.client.errors import RinglogError
from ringlog.client.network.connections.connection import ConnectionState

SEND_INTERVAL_S = 0.02
"""The pause between two records of the process. Its producers take turns to send them."""
DELIVERY_MS = 30_000


def main() -> None:
    """Run until standard input ends."""
    bootstrap, topic, partitions, count = sys.argv[1], sys.argv[2], *map(int, sys.argv[3:])
    stop = threading.Event()
    with ExitStack() as stack:
        consumers = [_consumer(bootstrap, topic, partitions) for _ in range(count // 2)]
        producers = [_producer(bootstrap, topic) for _ in range(count - count // 2)]
        clients: list[BatchProducer | Consumer] = [*consumers, *producers]
        for client in clients:
            stack.callback(_close, client)
        working = [
            threading.Thread(target=_produce, args=(producers, topic, partitions, stop)),
            threading.Thread(target=_consume, args=(consumers, stop)),
        ]
        for thread in working:
            thread.start()
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        for _ in sys.stdin:
            sessions = [client._client.network for client in clients]
            answers = sum(session.metadata_responses for session in sessions)
            links = [link for session in sessions for link in list(session._pool.connections)]
            ready = sum(link.state is ConnectionState.READY for link in links)
            sys.stdout.write(f"{answers} {ready}\n")
            sys.stdout.flush()
        stop.set()
        for thread in working:
            thread.join()


def _consumer(bootstrap: str, topic: str, partitions: int) -> Consumer:
    consumer = Consumer(bootstrap_servers=bootstrap)
    consumer.assign([TopicPartition(topic, number) for number in range(partitions)])
    return consumer


def _producer(bootstrap: str, topic: str) -> BatchProducer:
    producer = BatchProducer(bootstrap, delivery_timeout_ms=DELIVERY_MS)
    producer.send(topic, b"first", partition=0)
    return producer


def _produce(
    producers: list[BatchProducer], topic: str, partitions: int, stop: threading.Event
) -> None:
    number = 0
    while not stop.wait(SEND_INTERVAL_S):
        producer = producers[number % len(producers)]
        number += 1
        with suppress(RinglogError):  # the partition's broker may be dead
            producer.send(topic, b"x" * 100, partition=number % partitions)


def _consume(consumers: list[Consumer], stop: threading.Event) -> None:
    while not stop.wait(SEND_INTERVAL_S):
        for consumer in consumers:
            with suppress(RinglogError):
                consumer.poll(0)


def _close(client: BatchProducer | Consumer) -> None:
    with suppress(RinglogError):
        client.close(0)


if __name__ == "__main__":
    main()
