"""Calls of the administration against a broker core, without sockets and without waiting."""

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from ringlog.broker.groups.reconciler import RETARGET_MS
from ringlog.client.admin.operations import AdminCalls
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.network.engine import Question
from ringlog.client.network.operations import Steps, run
from ringlog.client.network.requests import API_OF, Answer
from ringlog.client.protocol.messages import Message
from ringlog.storage.types import Buffer
from tests.unit.broker.groups.office_bench import User, fill, nack, office

T = TypeVar("T")
WAIT_MS = 6_000
"""Longer than a broker holds anything back."""


class Desk:
    """A broker with a topic, and whoever administers it."""

    def __init__(self, partitions: int = 1, **settings: int) -> None:
        """`settings`: of the broker."""
        self.bench, self.courier, self.topic_uuid = office(partitions, **settings)
        self.calls = AdminCalls(
            30_000,
            lambda: self.bench.clock_ms,
            lambda: b"%016d" % len(self.asked),
            lambda: self.bench.wall_ms,
        )
        self.asked: list[Message] = []
        self.lose: Callable[[Message], bool] = lambda _body: False
        """Whether the answer to a request gets lost."""

    def go(self, call: Steps[T]) -> T:
        """Go through a call."""
        return run(self, None, call)

    def call_all(
        self, questions: Sequence[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """See `client.network.operations.Caller`."""
        del timeout_ms, retry
        return [self._answer(question) for question in questions]

    def _answer(self, question: tuple[object, ...]) -> Answer:
        _, body, *frames = question
        assert isinstance(body, Message)
        self.asked.append(body)
        payload: tuple[Buffer, ...] = frames[0] if frames else ()  # type: ignore[assignment]  # of a question
        reply = self.bench.send(API_OF[type(body)], body, payload)
        self.bench.settle()
        if not reply.done:
            self.bench.advance(WAIT_MS)
        if self.lose(body):
            return Answer(error=DeadlineExceeded("no answer"), lost=True)
        return Answer(body=reply.body, frames=reply.frames, error=reply.error)


def parked(desk: Desk, count: int = 5, *, partition: int = 0, letters: str = "auto") -> None:
    """Write `count` records, and let a member fail them until they are dead letters.

    `letters`: the group's `dead_letter_topic`.
    """
    fill(desk.bench, count, partition)
    fail(desk, range(count), partition=partition, letters=letters)


def fail(desk: Desk, offsets: Iterable[int], *, partition: int = 0, letters: str = "auto") -> None:
    """Let a member fail the records there until they are dead letters."""
    user = User(desk.bench, f"m{partition}")
    user.join(max_attempts=1, dead_letter_topic=letters)
    desk.bench.advance(RETARGET_MS)
    user.beat()
    user.begin()
    for offset in offsets:
        user.settle(desk.topic_uuid, [], [nack(offset, 1)], partition=partition)
    desk.bench.advance(1_000)
    user.beat(epoch=-1)
