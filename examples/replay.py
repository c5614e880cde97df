"""Read part of a topic again, by offset and by time, without affecting any consumer group.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

from contextlib import suppress
from datetime import UTC, datetime

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import TopicExists

MINUTE_MS = 60_000
now_ms = int(datetime.now(UTC).timestamp() * 1000)

with Admin() as admin, suppress(TopicExists):
    admin.create_topic("audit")

with BatchProducer() as producer:
    sent = [
        producer.send("audit", f"{age} minutes ago", timestamp_ms=now_ms - age * MINUTE_MS)
        for age in (50, 40, 30, 20, 10)
    ]

with Consumer(value_deserializer=bytes.decode) as consumer:
    first = sent[0].result().offset
    print("The first two records sent:")
    for record in consumer.replay("audit", start={0: first}, end={0: first + 2}):
        print(f"  offset {record.offset}: {record.value}")

    print("From the first record of the last 25 minutes:")
    for record in consumer.replay("audit", start=now_ms - 25 * MINUTE_MS):
        print(f"  offset {record.offset}: {record.value}")
