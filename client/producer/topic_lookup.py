"""Questions of a producer about its topics, which outlive the patience of whoever asked.

Owns the one look-up of each topic, and what is said to a `send` whose time ends before it. Must not
know who waits, nor how, nor what is made of an answer.

Invariants:
    LU1 At most one look-up of a topic is under way, and its answer counts whether or not anybody
        still waits: with any `max_block_ms` a later `send` finds the topic.
    LU2 Who has time is not refused by an answer to a question that was asked before they came.
    LU3 No broker is blamed for a look-up that is younger than `PATIENCE_MS`, unless it cannot be
        reached.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from ringlog.client.errors import (
    DeadlineExceeded,
    LeaderNotAvailable,
    NoBrokerReachable,
    RinglogError,
    own_copy,
)
from ringlog.client.health import Health
from ringlog.client.network.engine import Host, monotonic_ms
from ringlog.client.network.requests import ANY_BROKER, PATIENCE_MS, Answer, Request
from ringlog.client.producer.accumulator import Topic
from ringlog.client.protocol.messages import MetadataRequest
from ringlog.client.runtime.future import Completion

FRESH_MS = 1_000
"""So long the end of a look-up stands in for the next, for those who cannot wait for that."""

MAX_KEPT = 1024
"""Of so many topics the last look-up is kept: names may be anybody's."""


class LookUp(Completion):
    """One question about one topic."""

    __slots__ = ("begun_ms", "ended_ms", "is_asked", "name", "outcome", "request")

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.begun_ms = self.ended_ms = monotonic_ms()
        self.is_asked = False
        self.outcome: Topic | RinglogError | None = None
        self.request: Request | None = None
        """While it is under way."""

    @property
    def is_final(self) -> bool:
        """Whether to ask again is of no use even to those who came later (LU2)."""
        return not self.done or isinstance(self.outcome, NoBrokerReachable)


class LookUps:
    """See the module. Any thread may call it; it takes no lock, for signal handlers send too."""

    def __init__(
        self, client: Host, max_block_ms: int, learn: Callable[[str, Answer], Topic]
    ) -> None:
        """`learn(name, answer)` is called on the IO thread, and raises what the answer refuses."""
        self.under_way: dict[str, LookUp] = {}
        self._last: OrderedDict[str, LookUp] = OrderedDict()
        self._client = client
        self._max_block_ms = max_block_ms
        self._learn = learn

    def join(self, name: str) -> tuple[LookUp, bool]:
        """The look-up of a topic, and whether it begins now. Raises what `Host.post` raises."""
        new = LookUp(name)
        look = self.under_way.setdefault(name, new)
        try:
            # By everybody: Ctrl-C may have stopped the first one here.
            self._client.post(partial(self._ask, look))
        except RinglogError:
            if not look.is_asked:
                self.under_way.pop(name, None)
            raise
        return look, look is new

    def topic_of(self, look: LookUp) -> Topic:
        """What it has found, to one who waits no longer. Raises what there is to say instead."""
        last = look if look.done else self._last.get(look.name)
        if last is None or (last is not look and monotonic_ms() - last.ended_ms > FRESH_MS):
            raise self._not_yet(look, last)
        if isinstance(last.outcome, RinglogError):
            raise own_copy(last.outcome)
        assert last.outcome is not None, "it has ended"
        return last.outcome

    def health(self) -> Health | None:
        """What holds up a look-up; None: nothing."""
        for look in list(self.under_way.values()):
            if (trouble := self._trouble(look)) is not None:
                return Health("waiting", look.begun_ms, trouble.cause, trouble.hint)
        return None

    def _not_yet(self, look: LookUp, last: LookUp | None) -> DeadlineExceeded:
        text = f"topic {look.name!r} was not looked up within max_block_ms = {self._max_block_ms}"
        if (trouble := self._trouble(look)) is not None:
            return DeadlineExceeded(f"{text}: {trouble.cause}", hint=trouble.hint)
        if last is not None and isinstance(last.outcome, RinglogError):
            text += f"; {monotonic_ms() - last.ended_ms} ms ago: {last.outcome.cause}"
        return DeadlineExceeded(text, hint="the look-up goes on: send again, or raise max_block_ms")

    def _trouble(self, look: LookUp) -> RinglogError | None:
        error, waited_ms = self._client.session.out_of_reach, monotonic_ms() - look.begun_ms
        if error is not None or waited_ms < PATIENCE_MS:
            return error
        refusal = None if (request := look.request) is None else request.last_error
        if isinstance(refusal, LeaderNotAvailable):
            return refusal  # the topic is being made
        return DeadlineExceeded(
            f"no answer about topic {look.name!r} for {waited_ms} ms",
            hint="the brokers hang, are slow, or are far away: look at `ringlog cluster status`",
        )

    # -- the IO thread ----------------------------------------------------------------------

    def begin_anew(self) -> None:
        """A round was cut short, and what was asked is answered no more: ask again."""
        for look in dict.fromkeys([*self.under_way.values(), *self._last.values()]):
            if look.done:
                look.tell()
                continue
            look.is_asked = False
            self._ask(look, monotonic_ms())

    def _ask(self, look: LookUp, now_ms: int) -> None:
        if not look.is_asked:
            look.is_asked = True
            request = look.request = Request(
                ANY_BROKER,
                MetadataRequest([look.name], for_use=True),
                timeout_ms=max(self._max_block_ms, self._client.config.request_timeout_ms),
                on_done=partial(self._on_answer, look),
            )
            self._client.session.submit(request, now_ms)

    def _on_answer(self, look: LookUp, answer: Answer, now_ms: int) -> None:
        try:
            look.outcome = self._learn(look.name, answer)
        except RinglogError as error:
            look.outcome = error.with_traceback(None)
        look.ended_ms, look.request = now_ms, None
        for old in list(self._last.values()):
            # It stands in no more, and would keep the batches of a topic that is deleted.
            if isinstance(old.outcome, Topic) and old.done and now_ms - old.ended_ms > FRESH_MS:
                del self._last[old.name]
        self._last[look.name] = look
        self._last.move_to_end(look.name)
        if len(self._last) > MAX_KEPT:
            self._last.popitem(last=False)
        self.under_way.pop(look.name, None)
        look.complete()
