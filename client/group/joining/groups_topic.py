"""Make sure that the internal `__groups` topic exists before a member joins.

The controller is asked to create the topic only if the metadata lacks it, so that groups keep
working while the registry is unavailable. This module does no I/O.
"""

from collections.abc import Callable, Sequence

from ringlog.client.errors import InternalError, InvalidGroup, NotAuthorized, reworded
from ringlog.client.group.joining.membership import Member
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, Response, Route
from ringlog.client.protocol.groups import GROUPS_TOPIC, PrepareGroupRequest, PrepareGroupResponse
from ringlog.client.protocol.messages import Message, MetadataRequest, MetadataResponse

RECHECK_MS = 1_000
"""The minimum interval between repeated checks."""

_CANNOT_CREATE = f"cannot create topic {GROUPS_TOPIC!r}, which stores the offsets of all groups"

RequestFields = tuple[Route, Message, int, Callable[[Response, int], None]]
"""The first four fields of a `CoordinatorRequest`."""


class GroupsTopicCheck:
    """Checks for the `__groups` topic, creates it if needed, and then joins the group."""

    def __init__(self, member: Member, timeout_ms: int) -> None:
        self._member = member
        self._timeout_ms = timeout_ms
        self._topics: tuple[str, ...] = ()
        self._due: list[RequestFields] = []
        self._checked_ms = -RECHECK_MS
        self.is_running = False

    def start(self, topics: Sequence[str]) -> None:
        """Start the check. When it succeeds, the member subscribes to `topics`."""
        self._topics = tuple(topics)
        self._member.clear_errors()
        self._request_metadata()

    def recheck(self, now_ms: int) -> None:
        """Repeat the check because a heartbeat found the `__groups` topic missing."""
        if not self.is_running and now_ms - self._checked_ms >= RECHECK_MS:
            self._checked_ms = now_ms
            self._topics = self._member.topics  # the current subscription, never a refused one
            self._request_metadata()

    def take_requests(self) -> list[RequestFields]:
        """Remove and return the requests that are ready to be sent."""
        due, self._due = self._due, []
        return due

    def _request_metadata(self) -> None:
        self.is_running = True
        body = MetadataRequest([GROUPS_TOPIC])
        self._due.append((ANY_BROKER, body, self._timeout_ms, self._on_metadata))

    def _on_metadata(self, answer: Response, _now_ms: int) -> None:
        if not isinstance(answer.body, MetadataResponse):
            self._fail(answer)
        elif any(row.error is not None for row in answer.body.topics):
            body = PrepareGroupRequest(self._member.group_id, [], "", self._timeout_ms)
            self._due.append((AT_CONTROLLER, body, self._timeout_ms, self._on_prepared))
        else:
            self._join()

    def _on_prepared(self, answer: Response, _now_ms: int) -> None:
        if isinstance(answer.body, PrepareGroupResponse):
            self._join()
        else:
            is_about_group = isinstance(answer.error, InvalidGroup | NotAuthorized)
            self._fail(answer, about="" if is_about_group else _CANNOT_CREATE)

    def _join(self) -> None:
        self.is_running = False
        if self._member.topics != self._topics or self._member.is_gone:
            self._member.join(self._topics)

    def _fail(self, answer: Response, about: str = "") -> None:
        self.is_running = False
        error = answer.error or InternalError("the broker sent an unexpected response")
        error = reworded(error, about=about) if about else error
        self._member.on_cannot_subscribe(self._topics, error)
