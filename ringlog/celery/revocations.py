"""Revocations that outlast the workers that heard them.

Each is a record with the task's id as its key, and the Unix time in milliseconds as its value.

A revoked task that waits for its ETA is replaced by an expired copy that is due at once. Deleting
it would leave its result and its chord waiting forever, whereas a worker of any version reports the
copy as revoked. Such tasks are found by a search, because task ids need not be unique, and
scheduling under them would make one task replace another.
"""

import re
import threading
import time
from collections.abc import Collection, Mapping
from contextlib import suppress

from kombu.utils.json import dumps

from ringlog.celery.link import Link, log
from ringlog.celery.payload import MALFORMED, Payload, decode, due_time
from ringlog.celery.table import Table
from ringlog.client import RinglogError
from ringlog.client.admin.dead_letter_topic import PlainTopic
from ringlog.client.protocol.scheduled import SUFFIX

CONFIG = {"retention.ms": "-1", "retention.bytes": "8388608", "segment.bytes": "1048576"}
SEARCH_WAIT_S = 1
DUE_SOON_S = 5
"""A task that is due this soon is not replaced, as both it and its copy might be delivered."""
EXPIRED = "2000-01-01T00:00:00+00:00"
SENT_PROPERTY = "ringlog_sent_ms"


def note_send_time(message: Payload) -> None:
    """Add the time to a task with an ETA, whose record gets the timestamp of its delivery."""
    if message["headers"].get("eta"):
        message["properties"][SENT_PROPERTY] = int(time.time() * 1000)


def _later_tasks_ms() -> float:
    """As in Celery, a revocation also applies to a task that is sent this much later."""
    from celery.worker import state  # only workers load it

    return 1000 * float(state.REVOKE_EXPIRES)


class Revocations:
    """Thread-safe."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._table = Table(link, f"{link.options.prefix}-revoked", CONFIG)
        self._entries: Mapping[bytes, bytes] = {}
        self._lock = threading.Lock()
        self._to_cancel: set[str] = set()
        self._is_searching = False

    def refresh(self) -> None:
        """Read the revocations that have been stored since the last call."""
        self._entries = self._table.read()

    def covers(self, message: Payload, timestamp_ms: int) -> bool:
        """Return True if a task was revoked before the last `refresh`, or is an expired copy."""
        headers = message.get("headers") or {}
        if headers.get("expires") == EXPIRED:
            return True
        revoked_ms = self._entries.get(str(headers.get("id")).encode(), b"")
        if not revoked_ms.isdigit():
            return False
        sent_ms = timestamp_ms
        if headers.get("eta"):
            # A stored task without a time may be the one that was revoked.
            sent_ms = message["properties"].get(SENT_PROPERTY, 0)
        return sent_ms <= int(revoked_ms) + _later_tasks_ms()

    def add(self, task_ids: Collection[str]) -> None:
        """Store revocations, and cancel their tasks. A long search goes on in the background."""
        now = b"%d" % (time.time() * 1000)
        self._table.write({one.encode(): now for one in task_ids})
        with self._lock:
            self._to_cancel.update(task_ids)
            if self._is_searching:
                return
            search = threading.Thread(target=self._search, name="ringlog-celery", daemon=False)
            search.start()
            self._is_searching = True
        search.join(SEARCH_WAIT_S)

    def _search(self) -> None:
        prefix = re.escape(self._link.options.prefix)
        is_companion = re.compile(rf"{prefix}(-p\d)?\..+{re.escape(SUFFIX)}").fullmatch
        while task_ids := self._take_ids():
            try:
                names = filter(is_companion, self._link.admin.list_topics())
                for companion in self._link.find(names).values():
                    self._cancel(companion, task_ids)
            except RinglogError as error:
                log.warning("revoked tasks stay scheduled until a worker discards them: %s", error)

    def _take_ids(self) -> set[str]:
        with self._lock:
            task_ids = self._to_cancel
            self._to_cancel = set()
            self._is_searching = bool(task_ids)
            return task_ids

    def _cancel(self, companion: PlainTopic, task_ids: set[str]) -> None:
        found: dict[bytes, Payload] = {}
        for record in self._link.read(companion, *self._link.bounds(companion)):
            found.pop(record.key, None)
            with suppress(*MALFORMED):  # also tombstones, and the broker's own records
                if (task := decode(record.value))["headers"]["id"] in task_ids:
                    found[record.key] = task
        topic = companion.name.removesuffix(SUFFIX)
        for key, task in found.items():
            due = due_time(task)
            if due is not None and due.timestamp() > time.time() + DUE_SOON_S:
                task["headers"].update(eta=None, expires=EXPIRED)
                copy = self._link.producer.schedule(topic, dumps(task), delay_ms=0, id=key.decode())
                self._link.confirm(copy)
