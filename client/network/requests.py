"""Requests and answers as values, and where a request may go.

Owns the shapes the session and its users exchange. Must not know connections.

Invariants:
    Q1  A request gets exactly one `Answer`.
    Q2  `Answer.sent` False means that no byte of the request left this process in any attempt:
        whatever it asked for was definitely not done.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import msgspec

from ringlog.client.errors import (
    BrokerError,
    InternalError,
    RequestTimedOut,
    RinglogError,
    StorageFailed,
    error_from,
)
from ringlog.client.network.metadata import SecondLook
from ringlog.client.protocol.messages import (
    APIS,
    ApiKey,
    FetchResponse,
    ListOffsetsResponse,
    Message,
    ProduceResponse,
)
from ringlog.client.runtime.timers import TimedCall
from ringlog.storage.types import Buffer

ATTEMPTS_IN_TIME = 3
"""A request that may be repeated is, when this part of its time has passed without an answer."""

MIN_ATTEMPT_MS = 1_000
"""But not before this: a broker may be slow."""

PATIENCE_MS = 1_000
"""An answer that takes longer makes a client look whether its leader still leads."""

ANY_ATTEMPT_MS = 250
"""A question that any broker can answer goes to another one after this, doubled each time."""

_ROWS = (ProduceResponse, FetchResponse, ListOffsetsResponse)

M = TypeVar("M", bound=Message)


class AnyBroker(NamedTuple):
    """Whichever broker can be reached."""


class AtAddress(NamedTuple):
    """Exactly the broker that answers at `host:port`."""

    address: str


class AtBroker(NamedTuple):
    """The broker with this id, wherever it is now."""

    broker_id: int


class AtLeader(NamedTuple):
    """The leader of a partition, wherever it is now; NOT_LEADER is followed."""

    topic: str
    partition: int


class AtController(NamedTuple):
    """The broker that administers the cluster; NOT_CONTROLLER is followed."""


Route = AnyBroker | AtAddress | AtBroker | AtLeader | AtController
ANY_BROKER = AnyBroker()
AT_CONTROLLER = AtController()

UNKNOWN_OUTCOME = (RequestTimedOut, StorageFailed, InternalError)
"""Answers of a broker after which a request may have been carried out all the same."""

API_OF: dict[type[Message], ApiKey] = {api.request: key for key, api in APIS.items()}


class Answer(msgspec.Struct, frozen=True):
    """How a request ended: with a body, or with an error."""

    body: Message | None = None
    frames: Sequence[Buffer] = ()
    """Payload frames of the response; valid as long as they are referenced."""
    error: RinglogError | None = None
    sent: bool = True
    """Whether any attempt left this process."""
    lost: bool = False
    """Whether an attempt got no answer, or an `UNKNOWN_OUTCOME`: it may have been carried out."""
    address: str = ""
    """The broker that answered, or where it was tried last."""

    def expect(self, kind: type[M]) -> M:
        """Return the body. Raises the error there is instead."""
        if self.error is not None:
            raise self.error
        if not isinstance(self.body, kind):
            raise InternalError(f"{self.address} answered with {type(self.body).__name__}")
        return self.body


OnDone = Callable[[Answer, int], None]
"""(answer, now_ms): called on the client's IO thread; must not wait."""


class Request:
    """One request on its way. The session alone changes it after `submit`."""

    __slots__ = (
        "address",
        "api",
        "attempt_timer",
        "attempts",
        "body",
        "correlation_id",
        "done",
        "first_ms",
        "follows_rows",
        "frame_limit_bytes",
        "frames",
        "hops",
        "last_error",
        "late_ms",
        "look",
        "look_ms",
        "lost",
        "most_ms",
        "on_done",
        "on_look",
        "outran",
        "retry",
        "route",
        "sent",
        "timeout_ms",
        "timer",
        "tried",
    )

    def __init__(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnDone,
        retry: bool = True,
        look_ms: int = PATIENCE_MS,
        follows_rows: bool = False,
    ) -> None:
        """Describe a request.

        Args:
            route: where to.
            body: one of the request types of `client.protocol.messages`.
            frames: payload frames behind the header.
            timeout_ms: whole time from submit to answer, retries included.
            on_done: gets the one answer.
            retry: try again after a lost connection or a retriable error, until the deadline.
                False: one attempt, and what became of it is the answer.
            look_ms: while the answer is late by that, and that again, it is looked who leads.
            follows_rows: it asks about one partition, and what is refused of that for the moment is
                refused of the request: `retry` is for both.
        """
        self.route = route
        self.body = body
        self.frames = frames
        self.api = API_OF[type(body)]
        self.timeout_ms = timeout_ms
        self.most_ms: int | None = None
        """Time from submit beyond which not even a slow link puts its end off."""
        self.outran = False
        """Whether its time ended before its link, which was at work, had carried it."""
        self.frame_limit_bytes = 0
        """The limit of the broker, when it has ended unsent for a frame above that."""
        self.on_done = on_done
        self.on_look: Callable[[bool], None] | None = None
        """Without `retry`: told, while no answer comes, whether a slow link explains that."""
        self.retry = retry
        self.look_ms = look_ms
        self.follows_rows = follows_rows
        self.late_ms: int = look_ms + getattr(body, "wait_ms", 0)
        """An answer that takes longer is late: for `wait_ms` the broker may hold it back."""
        self.attempts = 0
        self.hops = 0
        """Times it went elsewhere since its last whole pause."""
        self.correlation_id = 0
        self.address = ""
        self.sent = False
        self.lost = False
        self.done = False
        self.last_error: RinglogError | None = None
        self.tried: tuple[int, str | None] = (-1, None)
        """Broker id, and its address as known then, of the last attempt."""
        self.look = SecondLook()
        self.first_ms: int | None = None
        self.timer: TimedCall | None = None
        self.attempt_timer: TimedCall | None = None

    @property
    def patience_ms(self) -> int:
        """How long its present attempt, the `attempts`th, waits for an answer."""
        wait_ms = max(MIN_ATTEMPT_MS, self.timeout_ms // ATTEMPTS_IN_TIME)
        if isinstance(self.route, AnyBroker):
            # Somebody waits, and this broker may hang; or the answer itself is slow to make.
            wait_ms = min(wait_ms, ANY_ATTEMPT_MS << min(self.attempts - 1, 20))
        return wait_ms

    def refusal_in(self, body: Message | None) -> BrokerError | None:
        """What an answer refuses for the moment of the one partition asked about."""
        if not (self.follows_rows and self.retry and isinstance(body, _ROWS)):
            return None
        errors = [error_from(row.error) for row in body.results if row.error is not None]
        return next((error for error in errors if error.retriable), None)

    def cancel_timers(self) -> None:
        """It has ended: nothing is due any more."""
        for timer in (self.timer, self.attempt_timer):
            if timer is not None:
                timer.cancel()
