"""Drive Redis Streams with redis-py, moving 1,000 records in each round trip.

Source: Redis commands XADD, XREADGROUP and XACK.
"""

from collections.abc import Callable, Mapping, Sequence

import redis

from ringlog.tools.bench.peers.driver import TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.records import Row

PIPELINE_RECORDS = 1000
_GROUP = "group"


class RedisDriver:
    """A `Driver` that stores a record's value, key and headers as the fields of an entry."""

    def __init__(self, address: str) -> None:
        self._client = redis.Redis.from_url(
            f"redis://{address}", protocol=2, socket_timeout=TIMEOUT_S
        )

    def create_topic(self, topic: str) -> None:
        """Create a stream and its consumer group."""
        self._client.xgroup_create(topic, _GROUP, id="0", mkstream=True)

    def produce(self, topic: str, rows: Sequence[Row], meter: Meter) -> None:
        """Add all rows in pipelines."""
        with meter.measuring(len(rows)):
            for first in range(0, len(rows), PIPELINE_RECORDS):
                pipeline = self._client.pipeline(transaction=False)
                for row in rows[first : first + PIPELINE_RECORDS]:
                    pipeline.xadd(topic, _fields(row))
                pipeline.execute()

    def consume(self, topic: str, records: int, meter: Meter) -> int:
        """Read entries, and acknowledge each batch with one command."""
        seen = size = 0
        with meter.measuring(records):
            while seen < records:
                if not (entries := self._read(topic)):
                    raise invalid(f"Redis delivered only {seen:,} of {records:,} records")
                size += sum(len(fields[b"value"]) for _, fields in entries)
                self._client.xack(topic, _GROUP, *[entry_id for entry_id, _ in entries])
                seen += len(entries)
        return size

    def send_one(self, topic: str, row: Row) -> None:
        """Add one entry."""
        self._client.xadd(topic, _fields(row))

    def listen(self, topic: str, arrived: Callable[[], None]) -> None:
        """Report and acknowledge each entry."""
        while True:
            for entry_id, _ in self._read(topic):
                arrived()
                self._client.xack(topic, _GROUP, entry_id)

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def _read(self, topic: str) -> list[tuple[bytes, dict[bytes, bytes]]]:
        streams = self._client.xreadgroup(
            _GROUP, "member", {topic: ">"}, count=PIPELINE_RECORDS, block=TIMEOUT_S * 500
        )
        return [entry for _, entries in streams for entry in entries]


def _fields(row: Row) -> Mapping[str, bytes | str]:
    value, key, headers = row
    return {"value": value} if key is None else {"value": value, "key": key, **(headers or {})}
