"""Send any number of records in constant memory, and check that each one was stored.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

from ringlog.client import Admin, BatchProducer

COUNT = 10_000

with Admin() as admin:
    admin.create_topic("readings", partitions=4, exist_ok=True)

# The end of the block raises if a record was not stored, so there is no need to keep a `Delivery`.
with BatchProducer(value_serializer="json", compression="lz4") as producer:
    for number in range(COUNT):
        # `send` only adds the record to a batch. Records with the same key stay in order.
        producer.send("readings", {"celsius": 15 + number % 10}, key=f"sensor-{number % 50}")

    # `send_many` takes lists or generators, and has one result for all of their records.
    readings = ({"celsius": 15 + number % 10} for number in range(COUNT))
    sensors = (f"sensor-{number % 50}" for number in range(COUNT))
    for position, error in producer.send_many("readings", readings, sensors).failures().items():
        print(f"reading {position} failed: {error}")

print(f"stored {producer.metrics().records_sent} records")
