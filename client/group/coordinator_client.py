"""How a member asks its coordinator: route, patience, and what a failed request means.

Owns the pause after a failure, which holds for all requests but heartbeats, and how long that is a
trouble. Must not know what is asked for.

Invariants:
    LN1 Who is told that the coordinator knows it no more joins anew, whatever it asked for.
    LN2 A coordinator that is late by the time between two heartbeats is looked for anew: also a
        session of a second lasts until the next one is found.
    LN3 A trouble lasts until each kind of request that has failed works, or is not sent again.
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
"""After a request that failed."""

SLACK_MS = 2_000
"""By how much an answer that is held back may be late before it is asked for again."""

OnAnswer = Callable[[Answer, int], None]


class Ask(NamedTuple):
    """A request that is due. `on_answer(answer, now_ms)` is called once, with the lock held."""

    route: Route
    body: Message
    timeout_ms: int
    on_answer: OnAnswer
    look_ms: int = PATIENCE_MS
    """See `Request`."""


class Line:
    """See the module. One per member."""

    def __init__(self, member: Member, timeout_ms: int) -> None:
        self.member = member
        self.not_before_ms = 0
        """Nothing is asked before that."""
        self.trouble: RinglogError | None = None
        """The last failure, while it counts (LN3)."""
        self.trouble_ms = 0
        """When the first of those failed that have in a row."""
        self._route = AtLeader(GROUPS_TOPIC, coordinator_partition(member.group_id))
        self._timeout_ms = timeout_ms
        self._under_way: Counter[type[Message]] = Counter()
        self._failing: set[type[Message]] = set()
        self._has_failed = False
        """Whether the answer that is being taken in is a failure: only its owner can tell."""

    def ask(self, body: Message, on_answer: OnAnswer, *, held_ms: int | None = None) -> Ask:
        """A request to the coordinator; `held_ms`: for how long it may hold the answer back."""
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
        """What has failed, and was not sent again though it could be, is wanted no more."""
        if self._failing and has_sent_all and now_ms >= self.not_before_ms:
            self._end_trouble_of({kind for kind in self._failing if not self._under_way[kind]})

    def _end_trouble_of(self, kinds: set[type[Message]]) -> None:
        self._failing -= kinds
        if not self._failing:
            self.trouble = None

    def on_error(self, answer: Answer, now_ms: int) -> None:
        """An answer is not what was asked for."""
        error = answer.error or InternalError(f"{answer.address} answered something else")
        if isinstance(error, UnknownMember | FencedMember):
            self.member.forget(error.cause)
        else:
            self.failed(error, now_ms)

    def failed(self, error: RinglogError, now_ms: int) -> None:
        """Something was refused, or got no answer."""
        if self.trouble is None:
            self.trouble_ms = now_ms
        self.trouble, self._has_failed = error, True
        self.not_before_ms = now_ms + PAUSE_MS
