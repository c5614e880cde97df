"""Send many records quickly with `BatchProducer`, and check that each one was stored.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

from collections import Counter

from ringlog.client import Admin, BatchProducer

with Admin() as admin:
    admin.create_topic("readings", partitions=4, exist_ok=True)

with BatchProducer(value_serializer="json", compression="lz4") as producer:
    # `send` only adds the record to a batch. Records with the same key stay in order.
    deliveries = [
        producer.send("readings", {"celsius": 15 + number % 10}, key=f"sensor-{number % 50}")
        for number in range(10_000)
    ]
    producer.flush()

# `result` raises an error for a record that was not acknowledged.
stored = Counter(delivery.result().partition for delivery in deliveries)
for partition, count in sorted(stored.items()):
    print(f"partition {partition}: stored {count} records")
