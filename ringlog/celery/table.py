"""A small key-value table that is stored in a topic, and copied on demand."""

import time
from collections.abc import Mapping
from typing import NamedTuple

from ringlog.celery.link import Link
from ringlog.client import DeadlineExceeded, StaleTopic, UnknownTopic
from ringlog.client.admin.dead_letter_topic import PlainTopic

CHECK_TIMEOUT_MS = 250
"""Short, because the client retries a request for a replaced topic until its timeout."""
MAX_COPY_AGE_S = 3_600
"""An older copy is read anew, so it neither keeps expired entries nor misses expired tombstones."""


class _Copy(NamedTuple):
    topic: PlainTopic
    began_s: float
    end: int
    entries: Mapping[bytes, bytes]


class Table:
    """Thread-safe without a lock: a copy never changes, and an older one only costs a read."""

    def __init__(self, link: Link, topic: str, config: dict[str, str]) -> None:
        self._link = link
        self._topic = topic
        self._config = config
        self._copy: _Copy | None = None

    def read(self) -> Mapping[bytes, bytes]:
        """Return all that was written before the call. A change makes it a new object."""
        copy = self._copy
        if copy is not None and time.monotonic() > copy.began_s + MAX_COPY_AGE_S:
            copy = None
        if copy is None or not self._is_current(copy):
            copy = self._copy = self._updated(copy)
        return copy.entries

    def write(self, entries: Mapping[bytes, bytes | None]) -> None:
        """Store entries. None deletes one."""
        self._link.create(self._topic, 1, self._config)
        send = self._link.producer.send
        for one in [send(self._topic, value, key, partition=0) for key, value in entries.items()]:
            self._link.confirm(one)

    def _is_current(self, copy: _Copy) -> bool:
        try:
            _, end = self._link.bounds(copy.topic, CHECK_TIMEOUT_MS)
        except UnknownTopic, StaleTopic, DeadlineExceeded:
            return False
        return end == copy.end

    def _updated(self, copy: _Copy | None) -> _Copy:
        topic = self._link.create(self._topic, 1, self._config)
        start, end = self._link.bounds(topic)
        # The topic has another UUID after it was deleted, and at a standby site.
        if copy is None or copy.topic != topic or end < copy.end:
            copy = _Copy(topic, began_s=time.monotonic(), end=0, entries={})
        entries = dict(copy.entries)
        for record in self._link.read(copy.topic, max(start, copy.end), end):
            if record.value is None:
                entries.pop(record.key, None)
            else:
                entries[record.key] = record.value
        return copy._replace(end=end, entries=entries)
