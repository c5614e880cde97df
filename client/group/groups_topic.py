"""What has to exist before a member can join: the topic of all groups.

Owns whether it is missing, and asking the controller for it. Sans-IO. Must not know what a member
does afterwards.

Invariants:
    PP1 The controller is asked only where the metadata lacks it: without a registry groups go on.
"""

from collections.abc import Callable, Sequence

from ringlog.client.errors import InternalError, InvalidGroup, reworded
from ringlog.client.group.membership import Member
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, Answer, Route
from ringlog.client.protocol.groups import GROUPS_TOPIC, PrepareGroupRequest, PrepareGroupResponse
from ringlog.client.protocol.messages import Message, MetadataRequest, MetadataResponse

AGAIN_MS = 1_000
"""Shortest time between two preparations."""

_NOT_MADE = f"topic {GROUPS_TOPIC!r}, which keeps the offsets of all groups, cannot be made"

Row = tuple[Route, Message, int, Callable[[Answer, int], None]]
"""The fields of `core.Ask`."""


class Preparation:
    """See the module. One per member."""

    def __init__(self, member: Member, timeout_ms: int) -> None:
        self._member = member
        self._timeout_ms = timeout_ms
        self._topics: tuple[str, ...] = ()
        self._due: list[Row] = []
        self._asked_ms = -AGAIN_MS
        self.is_under_way = False

    def start(self, topics: Sequence[str]) -> None:
        """Look what there is; then the member joins."""
        self._topics = tuple(topics)
        self._member.failure = self._member.refusal = None
        self._look()

    def again(self, now_ms: int) -> None:
        """The topic that was there is there no more."""
        if not self.is_under_way and now_ms - self._asked_ms >= AGAIN_MS:
            self._asked_ms = now_ms
            self._topics = self._member.topics  # not those that were refused
            self._look()

    def turn(self) -> list[Row]:
        """What is to be asked; the fields of `core.Ask`."""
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
        member, error = self._member, answer.error or InternalError("an answer to something else")
        error = reworded(error, about=about) if about else error
        if member.is_gone or member.topics == self._topics:
            member.failure = error
        else:
            member.refusal = error
