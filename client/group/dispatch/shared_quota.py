"""Keep a quota free for the urgent records that it has refused.

A record that gets HTTP 429 waits for its retry. Without this rule, the records of other topics
would use each free place in the quota meanwhile, and priority would be lost when it matters most.
"""

from collections import OrderedDict
from collections.abc import Collection

from ringlog.client.group.failures.allowances import MINUTE_MS
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.failures.slowing import MAX_GAP_MS
from ringlog.client.record import Record

_NO_TOPICS: frozenset[str] = frozenset()


class SharedQuota:
    """Topics that have all had HTTP 429 within a minute are taken to share a quota."""

    def __init__(self, policy: FailurePolicy, priority: Collection[str]) -> None:
        self.urgent: OrderedDict[tuple[tuple[str, int], int], int] = OrderedDict()
        """By partition and offset, until when each refused urgent record holds the others back."""
        self._policy = policy
        self._priority = priority
        self._refused_ms: dict[str, int] = {}
        """When each topic without priority was last refused."""

    def on_refused(self, record: Record, now_ms: int) -> None:
        """Note that a call has got HTTP 429, after the failure policy has judged it."""
        if record.topic not in self._priority:
            if self._priority:
                self._refused_ms[record.topic] = now_ms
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
            topic for topic, when_ms in self._refused_ms.items() if now_ms < when_ms + MINUTE_MS
        }
