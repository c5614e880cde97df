"""A small key-value table that is stored in a topic, and copied on demand."""

import time
from collections.abc import Mapping
from typing import NamedTuple

from ringlog.celery.link import Link
from ringlog.client import OffsetOutOfRange, StaleTopic, UnknownTopic
from ringlog.client.admin.dead_letter_topic import PlainTopic

MAX_COPY_AGE_S = 3_600
"""An older copy is read anew, so it neither keeps expired entries nor misses expired tombstones."""


class _Copy(NamedTuple):
    topic: PlainTopic
    cluster_id: str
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
        """Return all that was written before the call: the same object, if nothing has changed."""
        copy = self._copy
        if copy is None or time.monotonic() > copy.began_s + MAX_COPY_AGE_S:
            copy = self._empty_copy()
        try:
            copy = self._updated(copy)
        except (UnknownTopic, StaleTopic, OffsetOutOfRange):
            copy = self._updated(self._empty_copy())
        self._copy = copy
        return copy.entries

    def write(self, entries: Mapping[bytes, bytes | None]) -> None:
        """Store entries. None deletes one."""
        self._link.create(self._topic, 1, self._config)
        send = self._link.producer.send
        for one in [send(self._topic, value, key, partition=0) for key, value in entries.items()]:
            self._link.confirm(one)

    def _empty_copy(self) -> _Copy:
        topic = self._link.create(self._topic, 1, self._config)
        return _Copy(topic, self._link.cluster_id, began_s=time.monotonic(), end=0, entries={})

    def _updated(self, copy: _Copy) -> _Copy:
        start, end = self._link.bounds(copy.topic)
        if end < copy.end or copy.cluster_id != self._link.cluster_id:
            raise StaleTopic(f"a restore or a failover has replaced topic {self._topic!r}")
        if end == copy.end:
            return copy
        entries = dict(copy.entries)
        for record in self._link.read(copy.topic, max(start, copy.end), end):
            if record.value is None:
                entries.pop(record.key, None)
            else:
                entries[record.key] = record.value
        return copy._replace(end=end, entries=entries)
