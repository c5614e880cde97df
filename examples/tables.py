"""Send a table's rows as records, and read one day back as a table.

Install the extra `arrow`. Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

from datetime import UTC, datetime, timedelta

import pyarrow as pa

from ringlog.client import Admin, BatchProducer, Consumer

MONDAY = datetime(2024, 7, 1, tzinfo=UTC)
TUESDAY = MONDAY + timedelta(days=1)

# A pandas or Polars data frame, or a DuckDB query, is sent in the same way.
trips = pa.table(
    {
        "driver": ["anna", "anna", "ben", "anna"],
        "day": [MONDAY, TUESDAY, MONDAY, MONDAY],
        "km": [12, 40, 7, 3],
    }
)

with Admin() as admin:
    admin.create_topic("trips", partitions=2, exist_ok=True)

with BatchProducer() as producer:
    # `result` raises if a row was not stored.
    stored = producer.send_table("trips", trips, key="driver", timestamp="day").result()
    print(f"stored {stored} rows")

with Consumer() as consumer:
    # The range is exact, so it has Anna's last trip, although that came after one of Tuesday.
    monday = consumer.replay_arrow("trips", MONDAY, TUESDAY, fields=True).read_all()

for row in monday.group_by("driver").aggregate([("km", "sum")]).sort_by("driver").to_pylist():
    print(f"{row['driver']} drove {row['km_sum']} km on Monday")
