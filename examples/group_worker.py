"""A worker in a consumer group, with a retry and a dead letter.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

import json

from ringlog.client import Admin, BatchProducer, Consumer, Record


def ship(record: Record) -> None:
    """Returning acks the record. Raising an exception nacks it, and logs a warning."""
    item = record.value["item"]
    if item == "piano" and record.attempt == 1:
        raise RuntimeError("the carrier has no van for it")
    print(f"shipped the {item} on attempt {record.attempt}")


with Admin() as admin:
    admin.create_topic("shipments", partitions=4, exist_ok=True)

with BatchProducer() as producer:
    for name in ("book", "lamp", "piano"):
        producer.send("shipments", json.dumps({"item": name}), key=name)
    producer.send("shipments", "this is not JSON")

with Consumer(
    "shipments",
    group_id="warehouse",
    value_deserializer="json",
    deserialization_errors="dead-letter",
) as consumer:
    # Without `until_end`, the worker waits for new records until the consumer is closed.
    consumer.run(ship, concurrency=4, until_end=True)

with Admin() as admin:
    print("dead letters:", admin.count_dead_letters("shipments", "warehouse"))
