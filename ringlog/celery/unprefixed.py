"""Finds the tasks that releases before 0.5.0 stored, which ignored `global_keyprefix`.

They are never moved or run, because nothing says which of the applications sent them.
"""

import math
import time
from collections.abc import Iterable
from contextlib import suppress

from ringlog.celery.link import Link, log
from ringlog.celery.queues import Queues
from ringlog.client import RinglogError

CHECK_INTERVAL_S = 60
"""The check repeats, because old publishers may still be running after the workers' upgrade."""


class UnprefixedTasks:
    """Warns once for each queue."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._queues = Queues(link, link.options.url_prefix)
        self._due_s: dict[str, float] = {}
        """The time of each queue's next check."""

    def check(self, queues: Iterable[str]) -> None:
        """Warn about those of the queues that also have tasks without the prefix."""
        if self._link.options.prefix == self._link.options.url_prefix:
            return
        for queue in queues:
            if time.monotonic() >= self._due_s.get(queue, 0):
                self._due_s[queue] = time.monotonic() + CHECK_INTERVAL_S
                with suppress(RinglogError):  # an outage, or a key for this prefix alone
                    self._check(queue)

    def _check(self, queue: str) -> None:
        if count := self._queues.size(queue):
            found = f"{count:,} unfinished {'task' if count == 1 else 'tasks'}"
        elif any(map(self._has_scheduled, self._queues.topics(queue).values())):
            found = "scheduled tasks"
        else:
            return
        self._due_s[queue] = math.inf
        log.warning(
            "queue %r also has %s without global_keyprefix (topic %s), which this worker will not "
            "run. ringlog ignored that option before 0.5.0. If the tasks are this application's, "
            "run a worker without global_keyprefix until they are done, also the scheduled ones",
            queue,
            found,
            self._queues.topic(queue),
        )

    def _has_scheduled(self, topic: str) -> bool:
        return bool(self._link.admin.list_scheduled(topic, 1))
