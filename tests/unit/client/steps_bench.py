"""Test harness that runs admin operations against a broker core on virtual time."""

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
"""Longer than a broker delays any response."""


class Desk:
    """A broker core with one topic, and the admin operations to run against it."""

    def __init__(self, partitions: int = 1, **settings: int) -> None:
        """Start the broker core with the given broker settings."""
        self.bench, self.courier, self.topic_uuid = office(partitions, **settings)
        self.calls = AdminCalls(
            30_000,
            lambda: self.bench.clock_ms,
            lambda: b"%016d" % len(self.asked),
            lambda: self.bench.wall_ms,
        )
        self.asked: list[Message] = []
        self.lose: Callable[[Message], bool] = lambda _body: False
        """Returns True for the requests whose response should be lost."""

    def go(self, call: Steps[T]) -> T:
        """Run an operation and return its result."""
        return run(self, None, call)

    def call_all(
        self, questions: Sequence[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send each request to the broker core, and return the responses in order."""
        del timeout_ms, retry
        return [self._answer(question) for question in questions]

    def _answer(self, question: tuple[object, ...]) -> Answer:
        _, body, *frames = question
        assert isinstance(body, Message)
        self.asked.append(body)
        payload: tuple[Buffer, ...] = frames[0] if frames else ()  # type: ignore[assignment]  # the frames
        reply = self.bench.send(API_OF[type(body)], body, payload)
        self.bench.settle()
        if not reply.done:
            self.bench.advance(WAIT_MS)
        if self.lose(body):
            return Answer(error=DeadlineExceeded("no answer"), lost=True)
        return Answer(body=reply.body, frames=reply.frames, error=reply.error)


def parked(desk: Desk, count: int = 5, *, partition: int = 0, letters: str = "auto") -> None:
    """Produce `count` records and nack them, so that they become dead letters.

    `letters` is the group's `dead_letter_topic` setting.
    """
    fill(desk.bench, count, partition)
    fail(desk, range(count), partition=partition, letters=letters)


def fail(desk: Desk, offsets: Iterable[int], *, partition: int = 0, letters: str = "auto") -> None:
    """Join the group and nack the records at `offsets`, so that they become dead letters."""
    user = User(desk.bench, f"m{partition}")
    user.join(max_attempts=1, dead_letter_topic=letters)
    desk.bench.advance(RETARGET_MS)
    user.beat()
    user.begin()
    for offset in offsets:
        user.settle(desk.topic_uuid, [], [nack(offset, 1)], partition=partition)
    desk.bench.advance(1_000)
    user.beat(epoch=-1)
