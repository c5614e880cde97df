"""Keep a quota free for the urgent records that it has refused.

A record that gets HTTP 429 waits for its retry. Without this rule, the records of other topics
would use each free place in the quota meanwhile, and priority would be lost when it matters most.

A topic in which only some records are refused is not held back: one tenant may be over a quota of
its own, and the others would wait for nothing.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Collection

import msgspec

from ringlog.client.group.failures.allowances import MINUTE_MS
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.failures.slowing import MAX_GAP_MS
from ringlog.client.record import Record

RECENT_RECORDS = 8
_NO_TOPICS: frozenset[str] = frozenset()


class _FirstCalls(msgspec.Struct):
    """A topic's recent new records, and how many were refused. Older ones count ever less."""

    records: float = RECENT_RECORDS
    refused: float = 0
    refused_ms: int = 0

    def add(self, count: int) -> None:
        self.refused *= RECENT_RECORDS / self.records
        self.records = RECENT_RECORDS + count


class SharedQuota:
    """A topic is taken to share a quota if most of its recent new records have had HTTP 429."""

    def __init__(self, policy: FailurePolicy, priority: Collection[str]) -> None:
        self.urgent: OrderedDict[tuple[tuple[str, int], int], int] = OrderedDict()
        """By partition and offset, until when each refused urgent record holds the others back."""
        self._policy = policy
        self._priority = priority
        self._topics: defaultdict[str, _FirstCalls] = defaultdict(_FirstCalls)
        """The topics without priority, if others have it."""

    def on_first_call(self, topic: str, count: int) -> None:
        """Note that a call starts with so many new records."""
        if self._priority and topic not in self._priority:
            self._topics[topic].add(count)

    def on_refused(self, record: Record, new_records: int, now_ms: int) -> None:
        """Note that a call has got HTTP 429, after the failure policy has judged it."""
        if record.topic not in self._priority:
            if self._priority and new_records:
                calls = self._topics[record.topic]
                if now_ms >= calls.refused_ms + MINUTE_MS:
                    calls.refused = 0  # a topic that was held back gets a new chance
                calls.refused = min(calls.refused + new_records, calls.records)
                calls.refused_ms = now_ms
        elif (failing := self._policy.failing(record)) is not None and failing.waits:
            # In shared mode, a retry that is overdue may have gone to another member.
            until_ms = min(failing.first_ms + MINUTE_MS, failing.due_ms + MAX_GAP_MS)
            self.urgent[(record.topic, record.partition), record.offset] = until_ms

    def review_ms(self, now_ms: int) -> int:
        """Return a time until which an urgent record holds the others back, or 0 if none does."""
        while self.urgent:
            place, until_ms = next(iter(self.urgent.items()))
            if now_ms < until_ms and self._policy.is_waiting(*place):
                return until_ms
            del self.urgent[place]
        return 0

    def held_topics(self, now_ms: int) -> Collection[str]:
        """Return the topics whose records may not start now."""
        if not self.review_ms(now_ms):
            return _NO_TOPICS
        return {
            topic
            for topic, calls in self._topics.items()
            if now_ms < calls.refused_ms + MINUTE_MS and 2 * calls.refused > calls.records
        }
