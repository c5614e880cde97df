"""The interface between the queue handles and the backends that hold the records."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, Protocol, SupportsIndex

from ringlog.client import InvalidArgument
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.connection import Connection

Row = dict[str, Any]
"""A record of a queue."""

Entry = tuple[int, int, Row]
"""A record with its location: (bucket, offset, record)."""


def check_int(name: str, value: object, low: int, high: int = 2**63 - 1) -> int:
    """Return `value` as an int, or raise InvalidArgument if it is not one in the given range."""
    if isinstance(value, SupportsIndex) and low <= (number := value.__index__()) <= high:
        return number
    limits = f"of at least {low}" if high == 2**63 - 1 else f"from {low} to {high}"
    raise InvalidArgument(f"{name} is {value!r}, but must be an integer {limits}")


class Cursor(Protocol):
    """Reads from several buckets. It serves one call at a time."""

    async def read(self, offsets: Mapping[int, int], limit: int, wait_s: float) -> list[Entry]:
        """Return up to `limit` records, starting at the given offset in each bucket.

        If there are none, wait up to `wait_s` seconds for a record in any of the buckets.
        """

    async def close(self) -> None:
        """Release the cursor's connections."""


class Store(ABC):
    """The buckets of one queue. Its topic fixes their number, whichever backend is used."""

    def __init__(self, connection: Connection, topic: TopicInfo, backend: str) -> None:
        self.connection = connection
        self.topic = topic
        self.backend = backend
        self.num_buckets = len(topic.partitions)

    def check_bucket(self, bucket: object) -> int:
        """Return `bucket` as an int, or raise InvalidArgument if the queue has no such bucket."""
        return check_int(f"bucket_id in queue {self.topic.name!r}", bucket, 0, self.num_buckets - 1)

    async def stats(self) -> dict[str, Any]:
        """Return the figures of the queue and its buckets."""
        return {
            "topic": self.topic.name,
            "backend": self.backend,
            "num_buckets": self.num_buckets,
            "buckets": await self.bucket_stats(),
        }

    @abstractmethod
    async def append(self, buckets: Sequence[int], rows: Sequence[Row]) -> None:
        """Append each row to the corresponding bucket. Return when all of them are readable."""

    @abstractmethod
    def cursor(self) -> Cursor:
        """Return a new cursor, which the caller must close."""

    @abstractmethod
    async def flush(self) -> None:
        """Write out whatever the backend has buffered."""

    @abstractmethod
    async def bucket_stats(self) -> dict[int, dict[str, Any]]:
        """Return the figures of each bucket."""
