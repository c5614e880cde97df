"""Share sessions. They hold no delivery state, so losing one loses no record."""

import msgspec

from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.kafka.calls import Call
from ringlog.broker.kafka.errors import Code, Refused
from ringlog.broker.kafka.groups.coordinators import checked_id
from ringlog.broker.kafka.messages import share as kafka
from ringlog.registry.access import Operation, Resource

OPEN = 0
CLOSE = -1
MAX_EPOCH = 2**31 - 1
MAX_SESSIONS = 2_000
MAX_PARTITIONS = 100_000
"""The limit for all sessions of a broker together."""


class Session(msgspec.Struct):
    """The partitions that a member reads from this broker."""

    user: str
    group_id: str
    member_id: str
    next_epoch: int = OPEN
    is_closed: bool = False
    partitions: set[PartitionKey] = msgspec.field(default_factory=set)
    lock_ms: int = 0


class Sessions:
    """A broker's sessions. The least recently used ones make room for others."""

    def __init__(self) -> None:
        self._sessions: dict[tuple[str, str, str], Session] = {}

    def advance(
        self, call: Call, request: kafka.ShareFetchRequest | kafka.ShareAcknowledgeRequest
    ) -> Session:
        """Check a request's right and epoch, and return its session."""
        call.require(Operation.READ, Resource.GROUP, request.group_id or "")
        group_id = checked_id(request.group_id)
        member_id = checked_id(request.member_id)
        if not group_id or not member_id:
            raise Refused(Code.INVALID_REQUEST, "a group id and a member id are required")
        key = (call.user, group_id, member_id)
        epoch = request.share_session_epoch
        if epoch == OPEN:
            if isinstance(request, kafka.ShareAcknowledgeRequest):
                raise Refused(Code.INVALID_SHARE_SESSION_EPOCH, "only a fetch opens a session")
            if any(row.acknowledgement_batches for one in request.topics for row in one.partitions):
                raise Refused(Code.INVALID_REQUEST, "the first fetch cannot acknowledge records")
            self._sessions[key] = Session(*key)
        if (session := self._sessions.get(key)) is None:
            raise Refused(Code.SHARE_SESSION_NOT_FOUND, "open a new session")
        if epoch not in {CLOSE, session.next_epoch}:
            raise Refused(Code.INVALID_SHARE_SESSION_EPOCH, f"expected epoch {session.next_epoch}")
        del self._sessions[key]
        session.next_epoch = epoch % MAX_EPOCH + 1
        session.is_closed = epoch == CLOSE
        if not session.is_closed:
            self._sessions[key] = session
            if isinstance(request, kafka.ShareFetchRequest):
                self._update(session, request)
        return session

    def _update(self, session: Session, request: kafka.ShareFetchRequest) -> None:
        before = len(session.partitions)
        for topic in request.topics:
            session.partitions.update(
                (topic.topic_id, row.partition_index) for row in topic.partitions
            )
        for gone in request.forgotten_topics_data:
            session.partitions.difference_update((gone.topic_id, n) for n in gone.partitions)
        if len(session.partitions) > MAX_PARTITIONS:
            del self._sessions[session.user, session.group_id, session.member_id]
            raise Refused(Code.INVALID_REQUEST, f"the limit is {MAX_PARTITIONS} partitions")
        if len(session.partitions) > before or len(self._sessions) > MAX_SESSIONS:
            total = sum(len(one.partitions) for one in self._sessions.values())
            while total > MAX_PARTITIONS or len(self._sessions) > MAX_SESSIONS:
                total -= len(self._sessions.pop(next(iter(self._sessions))).partitions)
