"""Test harness that runs admin operations against a broker core on virtual time."""

from collections.abc import Callable, Iterable, Sequence

from ringlog.broker.groups.reconciler import RETARGET_MS
from ringlog.client.admin.operations import AdminCalls
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.operations import Steps, run
from ringlog.client.network.requests import API_OF, Response
from ringlog.client.protocol.messages import Message
from ringlog.storage.types import Buffer
from tests.unit.broker.groups.group_broker import ScriptedMember, fill, group_broker, nack

WAIT_MS = 6_000
"""Longer than a broker delays any response."""


class AdminHarness:
    """A broker core with one topic, and the admin operations to run against it."""

    def __init__(self, partitions: int = 1, **settings: int) -> None:
        """Start the broker core with the given broker settings."""
        self.bench, self.internal_client, self.topic_uuid = group_broker(partitions, **settings)
        self.calls = AdminCalls(
            30_000,
            lambda: self.bench.clock_ms,
            lambda: b"%016d" % len(self.requests),
        )
        self.requests: list[Message] = []
        self.lose: Callable[[Message], bool] = lambda _body: False
        """Returns True for the requests whose response should be lost."""

    def run[T](self, call: Steps[T]) -> T:
        """Run an operation and return its result."""
        return run(self, None, call)

    def call_all(
        self, questions: Sequence[RequestSpec], *, timeout_ms: int, retry: bool = True
    ) -> list[Response]:
        """Send each request to the broker core, and return the responses in order."""
        del timeout_ms, retry
        return [self._answer(question) for question in questions]

    def _answer(self, question: tuple[object, ...]) -> Response:
        _, body, *frames = question
        assert isinstance(body, Message)
        self.requests.append(body)
        payload: tuple[Buffer, ...] = frames[0] if frames else ()  # type: ignore[assignment]  # the frames
        reply = self.bench.send(API_OF[type(body)], body, payload)
        self.bench.settle()
        if not reply.done:
            self.bench.advance(WAIT_MS)
        if self.lose(body):
            return Response(error=DeadlineExceeded("no response"), lost=True)
        return Response(body=reply.body, frames=reply.frames, error=reply.error)


def make_dead_letters(
    harness: AdminHarness, count: int = 5, *, partition: int = 0, letters: str = "auto"
) -> None:
    """Produce `count` records and nack them, so that they become dead letters.

    `letters` is the group's `dead_letter_topic` setting.
    """
    fill(harness.bench, count, partition)
    fail(harness, range(count), partition=partition, letters=letters)


def fail(
    harness: AdminHarness, offsets: Iterable[int], *, partition: int = 0, letters: str = "auto"
) -> None:
    """Join the group and nack the records at `offsets`, so that they become dead letters."""
    user = ScriptedMember(harness.bench, f"m{partition}")
    user.join(max_attempts=1, dead_letter_topic=letters)
    harness.bench.advance(RETARGET_MS)
    user.heartbeat()
    user.begin()
    for offset in offsets:
        user.settle(harness.topic_uuid, [], [nack(offset, 1)], partition=partition)
    harness.bench.advance(1_000)
    user.heartbeat(epoch=-1)
