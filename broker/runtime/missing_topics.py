"""Notices topics that clients keep asking for although they do not exist.

A Kafka producer waits for such a topic without a word, so Kafka Connect shows a running task that
moves nothing. Only valid topic names are kept, and at most `MAX_NAMES` of them.
"""

import logging
from collections.abc import Callable, Container, Iterable
from itertools import islice

import msgspec

from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.client.protocol.owned_topics import is_name_for_broker
from ringlog.registry.errors import BadTopicName
from ringlog.registry.model import check_topic_name, is_internal_name
from ringlog.storage.shell import shell_command

MAX_NAMES = 256
MAX_REPORTED = 10
MIN_REQUESTS = 3
MIN_SPAN_MS = 3_000
FORGET_MS = 300_000
"""A name is forgotten after this long without a request, and logged at most this often."""


class _Asked(msgspec.Struct):
    first_ms: int
    last_ms: int
    count: int = 0
    logged_ms: int | None = None


class MissingTopics:
    """The missing topics that this broker was asked for. Reactor thread only."""

    def __init__(self, monotonic_ms: Callable[[], int]) -> None:
        self._now_ms = monotonic_ms
        self._asked: dict[str, _Asked] = {}
        """The least recently requested name is first."""
        self._log = LimitedLog(logging.getLogger(__name__))

    def note(self, names: Iterable[str]) -> None:
        """Count a request that needed these topics, and would have created them if allowed."""
        now_ms = self._now_ms()
        for name in filter(_can_be_created, islice(names, MAX_NAMES // 2)):
            asked = self._asked.pop(name, None)
            if asked is None or now_ms - asked.last_ms > FORGET_MS:
                asked = _Asked(now_ms, now_ms)
            asked.last_ms, asked.count = now_ms, asked.count + 1
            self._asked[name] = asked
            if len(self._asked) > MAX_NAMES:
                del self._asked[next(iter(self._asked))]
            is_lasting = asked.count >= MIN_REQUESTS and now_ms - asked.first_ms >= MIN_SPAN_MS
            if is_lasting and (asked.logged_ms is None or now_ms - asked.logged_ms > FORGET_MS):
                asked.logged_ms = now_ms
                self._log.log("missing topics", logging.WARNING, now_ms, "%s", _warning(name))

    def warnings(self, existing: Container[str]) -> list[str]:
        """Return a warning for each of the first topics that are still missed."""
        since_ms = self._now_ms() - FORGET_MS
        names = sorted(
            name
            for name, asked in self._asked.items()
            if asked.logged_ms is not None and asked.last_ms >= since_ms and name not in existing
        )
        more = len(names) - MAX_REPORTED
        rest = [f"clients keep asking for {more} more topics that do not exist"] if more > 0 else []
        return [*map(_warning, names[:MAX_REPORTED]), *rest]


def _can_be_created(name: str) -> bool:
    try:
        check_topic_name(name)
    except BadTopicName:
        return False
    return not (is_internal_name(name) or is_name_for_broker(name))


def _warning(name: str) -> str:
    create = shell_command("ringlog topic create", name)
    return (
        f"a client keeps asking for topic {name!r}, which does not exist; run {create}, "
        "or enable auto_create_topics on the brokers"
    )
