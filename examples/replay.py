"""Read part of a topic again, by offset and by time, without affecting any consumer group.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

from datetime import UTC, datetime, timedelta

from ringlog.client import Admin, BatchProducer, Consumer

MINUTE_MS = 60_000
now = datetime.now(UTC)
now_ms = int(now.timestamp() * 1000)

with Admin() as admin:
    admin.create_topic("audit", exist_ok=True)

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
    for record in consumer.replay("audit", start=now - timedelta(minutes=25)):
        print(f"  offset {record.offset}: {record.value}")
