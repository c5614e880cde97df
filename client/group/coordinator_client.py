"""Build requests to the group coordinator, and track their failures.

- After a failure, all requests except heartbeats pause briefly.
- If any response says that the member is unknown or fenced, the member rejoins.
- If a response is late by one heartbeat interval, the coordinator is looked up again. Even a
  one-second session therefore survives a change of coordinator.
- The last error is kept until each type of request that failed has succeeded or is no longer being
  sent.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from ringlog.client.errors import FencedMember, InternalError, RinglogError, UnknownMember
from ringlog.client.group.membership import Member
from ringlog.client.network.requests import ATTEMPTS_IN_TIME, PATIENCE_MS, Answer, AtLeader, Route
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.client.protocol.struct import Message

PAUSE_MS = 200
"""The backoff after a failed request."""

SLACK_MS = 2_000
"""The time allowed beyond a long poll's wait before the request is retried."""

OnAnswer = Callable[[Answer, int], None]


class Ask(NamedTuple):
    """A request to send. `on_answer(answer, now_ms)` is called once, under the consumer's lock."""

    route: Route
    body: Message
    timeout_ms: int
    on_answer: OnAnswer
    look_ms: int = PATIENCE_MS
    """How long to wait for the response before checking whether the leader has changed."""


class Line:
    """The routing, backoff and error state for one member's coordinator requests."""

    def __init__(self, member: Member, timeout_ms: int) -> None:
        self.member = member
        self.not_before_ms = 0
        """The end of the current backoff."""
        self.trouble: RinglogError | None = None
        """The most recent error, until the failed requests succeed or are no longer sent."""
        self.trouble_ms = 0
        """The time of the first failure in the current series."""
        self._route = AtLeader(GROUPS_TOPIC, coordinator_partition(member.group_id))
        self._timeout_ms = timeout_ms
        self._under_way: Counter[type[Message]] = Counter()
        self._failing: set[type[Message]] = set()
        self._has_failed = False
        """Whether the response being handled was a failure, which only its callback can decide."""

    def ask(self, body: Message, on_answer: OnAnswer, *, held_ms: int | None = None) -> Ask:
        """Build a coordinator request. For a long poll, `held_ms` is the maximum wait."""
        timeout_ms = self._timeout_ms
        if held_ms is not None:
            timeout_ms = ATTEMPTS_IN_TIME * (held_ms + SLACK_MS)
        look_ms = min(PATIENCE_MS, self.member.wait_ms)
        self._under_way[type(body)] += 1
        take_in = partial(self._take_in, type(body), on_answer)
        return Ask(self._route, body, timeout_ms, take_in, look_ms)

    def _take_in(self, kind: type[Message], owner: OnAnswer, answer: Answer, now_ms: int) -> None:
        self._under_way[kind] -= 1
        self._has_failed = False
        owner(answer, now_ms)
        if self._has_failed:
            self._failing.add(kind)
        elif answer.error is None:
            self._end_trouble_of({kind})

    def on_turn_ended(self, now_ms: int, *, has_sent_all: bool) -> None:
        """Forget the errors of request types that could have been retried but were not."""
        if self._failing and has_sent_all and now_ms >= self.not_before_ms:
            self._end_trouble_of({kind for kind in self._failing if not self._under_way[kind]})

    def _end_trouble_of(self, kinds: set[type[Message]]) -> None:
        self._failing -= kinds
        if not self._failing:
            self.trouble = None

    def on_error(self, answer: Answer, now_ms: int) -> None:
        """Handle an error or an unexpected response: rejoin if fenced, otherwise back off."""
        error = answer.error or InternalError(f"{answer.address} sent an unexpected response")
        if isinstance(error, UnknownMember | FencedMember):
            self.member.forget(error.cause)
        else:
            self.failed(error, now_ms)

    def failed(self, error: RinglogError, now_ms: int) -> None:
        """Record a failed request and start the backoff."""
        if self.trouble is None:
            self.trouble_ms = now_ms
        self.trouble, self._has_failed = error, True
        self.not_before_ms = now_ms + PAUSE_MS
