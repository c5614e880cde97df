"""Make sure that the internal `__groups` topic exists before a member joins.

The controller is asked to create the topic only if the metadata lacks it, so that groups keep
working while the registry is unavailable. This module does no I/O.
"""

from collections.abc import Callable, Sequence

from ringlog.client.errors import InternalError, InvalidGroup, reworded
from ringlog.client.group.membership import Member
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, Answer, Route
from ringlog.client.protocol.groups import GROUPS_TOPIC, PrepareGroupRequest, PrepareGroupResponse
from ringlog.client.protocol.messages import Message, MetadataRequest, MetadataResponse

AGAIN_MS = 1_000
"""The minimum interval between repeated checks."""

_NOT_MADE = f"cannot create topic {GROUPS_TOPIC!r}, which stores the offsets of all groups"

Row = tuple[Route, Message, int, Callable[[Answer, int], None]]
"""The first four fields of a `CoordinatorRequest`."""


class Preparation:
    """Checks for the `__groups` topic, creates it if needed, and then joins the group."""

    def __init__(self, member: Member, timeout_ms: int) -> None:
        self._member = member
        self._timeout_ms = timeout_ms
        self._topics: tuple[str, ...] = ()
        self._due: list[Row] = []
        self._asked_ms = -AGAIN_MS
        self.is_under_way = False

    def start(self, topics: Sequence[str]) -> None:
        """Start the check. When it succeeds, the member subscribes to `topics`."""
        self._topics = tuple(topics)
        self._member.failure = self._member.refusal = None
        self._look()

    def again(self, now_ms: int) -> None:
        """Repeat the check because a heartbeat found the `__groups` topic missing."""
        if not self.is_under_way and now_ms - self._asked_ms >= AGAIN_MS:
            self._asked_ms = now_ms
            self._topics = self._member.topics  # the current subscription, never a refused one
            self._look()

    def turn(self) -> list[Row]:
        """Remove and return the requests that are ready to be sent."""
        due, self._due = self._due, []
        return due

    def _look(self) -> None:
        self.is_under_way = True
        body = MetadataRequest([GROUPS_TOPIC])
        self._due.append((ANY_BROKER, body, self._timeout_ms, self._on_looked))

    def _on_looked(self, answer: Answer, _now_ms: int) -> None:
        if not isinstance(answer.body, MetadataResponse):
            self._fail(answer)
        elif any(row.error is not None for row in answer.body.topics):
            body = PrepareGroupRequest(self._member.group_id, [], "", self._timeout_ms)
            self._due.append((AT_CONTROLLER, body, self._timeout_ms, self._on_prepared))
        else:
            self._join()

    def _on_prepared(self, answer: Answer, _now_ms: int) -> None:
        if isinstance(answer.body, PrepareGroupResponse):
            self._join()
        else:
            self._fail(answer, about="" if isinstance(answer.error, InvalidGroup) else _NOT_MADE)

    def _join(self) -> None:
        self.is_under_way = False
        if self._member.topics != self._topics or self._member.is_gone:
            self._member.join(self._topics)

    def _fail(self, answer: Answer, about: str = "") -> None:
        self.is_under_way = False
        member, error = (
            self._member,
            answer.error or InternalError("the broker sent an unexpected response"),
        )
        error = reworded(error, about=about) if about else error
        if member.is_gone or member.topics == self._topics:
            member.failure = error
        else:
            member.refusal = error
