"""Let the topics of `run` and `run_batches` take turns, after the topics that have priority.

The prefetch queue holds hundreds of records, so with slow calls a topic could wait for minutes
behind another. While turns are *active*, the polling thread therefore keeps records of every topic
in the queue, and each call takes from the topic that has waited longest. Quick calls empty the
queue sooner without that, so they take no turns unless there is a priority. Hold the lock.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import count, islice

from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.group.joining.membership import Member
from ringlog.client.group.leases import LeaseBacklog
from ringlog.client.record import Record

REVIEW_MS = 100
DEFERRED_PER_MS = 10
"""A change requeues all deferred records, so each ten of them delay the next review by 1 ms."""
QUICK_CALLS_PER_MS = 2
"""Handlers that together make this many calls are quick. Turns would multiply their cost."""


class TopicTurns:
    """Decides from which topic one member's next call takes its records."""

    def __init__(self, member: Member, backlog: LeaseBacklog, fetchers: Sequence[Fetcher]) -> None:
        self.priority = member.priority
        self.is_active = False
        self.call_records = 1
        """The most records of one call."""
        self.is_postponed: Callable[[], bool] = lambda: False
        """Returns True while a deserializer lets no record be taken."""
        self._member = member
        self._backlog = backlog
        self._fetchers = fetchers
        self._turns: dict[str, int] = {}
        """The number of each topic's last turn."""
        self._numbers = count(1)
        self._calls = self._reviewed_ms = self._review_ms = 0

    @property
    def awaits_priority(self) -> bool:
        """Whether the polling thread is about to prefetch urgent records, and to wake a worker."""
        return bool(self.priority) and self.missing_topic() in self.priority

    def review(self, now_ms: int, *, is_quick: bool) -> None:
        """Update `is_active` before a call."""
        self._calls += 1
        if now_ms >= self._review_ms:
            is_quick |= self._calls >= QUICK_CALLS_PER_MS * (now_ms - self._reviewed_ms)
            self._calls = 0
            self._reviewed_ms = now_ms
            sizes = (len(one.entries) for one in self._backlog.prefetched.deferred.loads.values())
            self._review_ms = now_ms + REVIEW_MS + sum(sizes) // DEFERRED_PER_MS
            topics = self._member.topics
            self.is_active = len(topics) > 1 and (bool(self.priority) or not is_quick)
            if len(self._turns) > len(topics):
                self._turns = {one: self._turns.get(one, 0) for one in topics}

    def stop(self) -> None:
        """Note the end of a run."""
        self.is_active = False
        self.call_records = 1
        self._review_ms = 0

    def rank(self, topic: str) -> tuple[bool, int]:
        """Return a sort key that puts the next topic first."""
        return topic not in self.priority, self._turns.get(topic, 0)

    def on_started(self, topic: str) -> None:
        """Note that a topic has had its turn."""
        self._turns[topic] = next(self._numbers)

    def missing_topic(self) -> str | None:
        """Return the first topic of which the polling thread must prefetch records, if any."""
        prefetched = self._backlog.prefetched
        if not self.is_active or prefetched.is_full or self.is_postponed():
            return None
        queued = prefetched.count_topics()
        missing = (
            topic
            for fetcher in self._fetchers
            for (topic, _), state in fetcher.marked.items()
            if state.chunks and not state.is_blocked
            if queued[topic] < (self.call_records if topic in self.priority else 1)
        )
        return min(missing, key=self.rank, default=None)

    def in_order(self, records: Iterable[Record]) -> Iterable[Record]:
        """Return the records with those of the next topic first."""
        if not self.is_active:
            return records
        return sorted(records, key=lambda record: self.rank(record.topic))

    def take_batch(self, most: int) -> list[Record]:
        """Remove a batch from the queue. Later topics fill it up, and its order stays."""
        prefetched = self._backlog.prefetched
        records = prefetched.take_next(len(prefetched))
        chosen = {id(one): one.topic for one in islice(self.in_order(records), most)}
        prefetched.put_back([one for one in records if id(one) not in chosen])
        for topic in dict.fromkeys(chosen.values()):
            self.on_started(topic)
        return [one for one in records if id(one) in chosen]
