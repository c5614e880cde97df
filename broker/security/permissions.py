"""The rights that each native request needs, and the wrapper that enforces them.

- A request type that has no row in `PERMISSIONS` is refused, even for the built-in users.
- A request for the partitions or metadata of several topics is served for the topics that are
  allowed. The others get an error each, whether or not they exist.
- Listings leave out the topics and groups that the user may not describe.
- A request that waits for records is checked again before its response is sent.
- A fetch session ends if a request adds a refused topic. Each partition that its responses name is
  checked again.
- An administrative request is written to the audit log with its outcome, even if it is refused.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.security.actions import AuditedReply, Record, recorder
from ringlog.broker.security.authorizer import Authorizer
from ringlog.broker.security.rights import Need
from ringlog.client.admin.dead_letter_topic import REDRIVE_SUFFIX
from ringlog.client.errors import BrokerError, ErrorInfo, NotAuthorized, reworded
from ringlog.client.group.failures.hints import FAILING_HINT, SLOWED_HINT
from ringlog.client.group_info import for_group
from ringlog.client.protocol import access as a
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import mirror as mi
from ringlog.client.protocol import replicas as r
from ringlog.client.protocol import transactions as tx
from ringlog.client.protocol.backup import BackupRequest, ChangeHistoryRequest
from ringlog.client.protocol.compaction import CompactRequest
from ringlog.client.protocol.health import CanStopRequest, InSyncRequest
from ringlog.client.protocol.inspection import InspectGroupRequest, InspectGroupResponse
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF, is_name_for_broker
from ringlog.client.protocol.rates import PermitRequest
from ringlog.client.protocol.record_counts import (
    CountRecordsRequest,
    CountRecordsResponse,
    RecordCount,
)
from ringlog.client.protocol.relay import RelayRequest, ReplicaStatesRequest
from ringlog.client.protocol.retention import CheckAlterationRequest, SlowestGroupsRequest
from ringlog.client.protocol.scheduled import PrepareScheduleRequest
from ringlog.client.runtime.credentials import BROKER
from ringlog.registry.access import Operation, Resource
from ringlog.registry.model import RegistryState
from ringlog.storage.types import Buffer

READ, WRITE, CREATE = Operation.READ, Operation.WRITE, Operation.CREATE
DELETE, ALTER, DESCRIBE = Operation.DELETE, Operation.ALTER, Operation.DESCRIBE
TOPIC, GROUP, CLUSTER = Resource.TOPIC, Resource.GROUP, Resource.CLUSTER

Needs = Callable[[Any], Iterable[Need]]
"""Returns the rights that a request needs."""


class Sees(Protocol):
    """Whether the user may describe a resource, or perform another operation on it."""

    def __call__(self, resource: Resource, name: str, operation: Operation = ...) -> bool:
        """Return the answer."""


class PerPartition(NamedTuple):
    """How to authorize a request whose `partitions` each get a row in the response's `results`."""

    operation: Operation
    response: Callable[[list[Any]], m.Message]
    refused: Callable[[ErrorInfo], m.Message]


class Permission(NamedTuple):
    """What a request type needs. The default is only that the user is authenticated."""

    needs: Sequence[Needs] = ()
    per_partition: PerPartition | None = None
    visible: Callable[[Any, Sees, str], m.Message] | None = None
    """Given the response, `Sees` and the user, returns the part that the user may see."""
    waits: bool = False
    """Whether the request can wait for records, and must be checked again afterwards."""
    changes: bool | Callable[[Any], bool] = False
    """Whether the request is an administrative action."""
    lesser: Callable[[Any, RegistryState], Need | None] | None = None
    """Returns a right that is enough for this request in place of `needs`, if there is one."""
    is_internal: bool = False
    """Whether only brokers may send the request."""


def cluster(operation: Operation) -> Needs:
    """Need a right on the cluster."""
    return lambda _request: [Need(operation, CLUSTER)]


def group(operation: Operation) -> Needs:
    """Need a right on the request's `group_id`."""
    return lambda request: [Need(operation, GROUP, request.group_id)]


def transactional_id(request: Any) -> list[Need]:  # noqa: ANN401  any request with that field
    """Need the right to write with the request's `transactional_id`."""
    return [Need(WRITE, Resource.TRANSACTIONAL_ID, request.transactional_id)]


def topic(operation: Operation, field: str = "topic") -> Needs:
    """Need a right on the topic that a field of the request names."""
    return lambda request: [Need(operation, TOPIC, getattr(request, field))]


def topics(operation: Operation) -> Needs:
    """Need a right on each of the request's `topics`."""
    return lambda request: [Need(operation, TOPIC, name) for name in request.topics or ()]


def partitions(operation: Operation) -> Needs:
    """Need a right on the topic of each of the request's `partitions`."""
    return lambda request: [Need(operation, TOPIC, row.topic) for row in request.partitions]


def _prepared_id(request: g.PrepareGroupRequest) -> list[Need]:
    """Need the right to use the group or the transactional id that is to get a coordinator."""
    if request.for_transactions and not request.topics:
        return [Need(WRITE, Resource.TRANSACTIONAL_ID, request.group_id)]
    return [Need(READ, GROUP, request.group_id)]


def _dead_letter_topic(request: Any) -> Iterator[Need]:  # noqa: ANN401  any group request
    """Need the right to create a dead-letter topic whose name the user has chosen."""
    name = getattr(getattr(request, "settings", request), "dead_letter_topic", None)
    if name and name != "auto":
        yield Need(CREATE, TOPIC, name)


def _purge(request: m.DeleteRecordsRequest, state: RegistryState) -> Need | None:
    found = state.topics.get(request.topic)
    is_of_dead_letters = found is not None and DEAD_LETTER_OF in found.config
    return Need(Operation.PURGE, TOPIC, request.topic) if is_of_dead_letters else None


def _new_group(request: ga.AlterGroupRequest, _state: RegistryState) -> Need | None:
    """A group without settings of its own is no more than a consumer could create by joining."""
    plain = ga.AlterGroupRequest(request.group_id, g.GroupSettings(), create=True)
    return Need(READ, GROUP, request.group_id) if request == plain else None


def _new_outputs(request: ga.ResetGroupRequest) -> list[Need]:
    return [Need(DESCRIBE, TOPIC, name) for name, _, _ in request.new_outputs]


def _only_waits(request: ga.PauseGroupRequest, _state: RegistryState) -> Need | None:
    return Need(DESCRIBE, GROUP, request.group_id) if request.action == ga.AWAIT_QUIET else None


def _copied_owner(request: g.PrepareGroupRequest) -> list[Need]:
    return [] if request.copy_of is None else [Need(ALTER, CLUSTER)]


def _changes_backup(request: BackupRequest) -> bool:
    return any(
        (
            request.wanted_ms,
            request.damaged,
            request.turns_off,
            request.accepted,
            request.is_restoring,
        )
    )


def _finishes_dead_letters(request: g.SettleRequest | g.CommitOffsetsRequest) -> bool:
    """Return True for the acks by which dead letters count as redriven or discarded."""
    if not request.group_id.endswith(REDRIVE_SUFFIX):
        return False
    return not isinstance(request, g.SettleRequest) or any(one.acked for one in request.partitions)


def _visible_offsets(response: g.FetchCommittedResponse, sees: Sees, _user: str) -> m.Message:
    return replace(response, partitions=[p for p in response.partitions if sees(TOPIC, p.topic)])


def _visible_groups(response: ga.ListGroupsResponse, sees: Sees, _user: str) -> m.Message:
    rows = [
        replace(
            row,
            topics=[name for name in row.topics if sees(TOPIC, name)],
            outputs=tuple(name for name in row.outputs if sees(TOPIC, name)),
            new_outputs=tuple(one for one in row.new_outputs if sees(TOPIC, one[0])),
        )
        for row in response.groups
        if sees(GROUP, row.group_id)
    ]
    hidden = [row for row in response.groups if not sees(GROUP, row.group_id)]
    topics = {name for row in hidden for name in row.topics if sees(TOPIC, name)}
    return replace(response, groups=rows, hidden_topics=tuple(sorted(topics)))


def _visible_group(response: ga.DescribeGroupResponse, sees: Sees, _user: str) -> m.Message:
    members = [
        replace(
            member,
            topics=[name for name in member.topics if sees(TOPIC, name)],
            owned=[one for one in member.owned if sees(TOPIC, one.topic)],
        )
        for member in response.members
    ]
    rows = [row for row in response.partitions if sees(TOPIC, row.topic)]
    return replace(response, members=members, partitions=rows, why=_visible_why(response, sees))


def _visible_records(response: InspectGroupResponse, sees: Sees, _user: str) -> m.Message:
    """An error can quote its record, so it needs the right to read the topic."""
    records = [
        record if sees(TOPIC, record.topic, READ) else replace(record, error="")
        for record in response.records
        if sees(TOPIC, record.topic)
    ]
    return replace(response, records=records)


_PAUSE_WITHOUT_TEXT = re.compile(
    r"member .*?: [^:]*(: (\w+\.)*[A-Z]\w*(Error|Exception|Timeout)\b)?", re.DOTALL
)


def _visible_why(response: ga.DescribeGroupResponse, sees: Sees) -> str:
    """Cut a member's error down to its class, unless the user could read it in a dead letter."""
    quoting = (for_group(hint, response.group_id) for hint in (SLOWED_HINT, FAILING_HINT))
    if response.hint not in quoting:
        return response.why
    topics = {row.topic for row in response.partitions}
    topics.update(name for member in response.members for name in member.topics)
    if sees(GROUP, response.group_id, READ) and all(sees(TOPIC, one, READ) for one in topics):
        return response.why
    found = _PAUSE_WITHOUT_TEXT.match(response.why)
    return found[0] if found else "a member's calls fail"


def _visible_transactions(
    response: tx.ListTransactionsResponse, sees: Sees, _user: str
) -> m.Message:
    rows = [
        replace(
            row,
            partitions=[one for one in row.partitions if sees(TOPIC, one[0])],
            groups=[name for name in row.groups if sees(GROUP, name)],
        )
        for row in response.transactions
        if sees(Resource.TRANSACTIONAL_ID, row.transactional_id)
    ]
    return replace(response, transactions=rows)


def _visible_access(response: a.DescribeAccessResponse, sees: Sees, user: str) -> m.Message:
    if sees(CLUSTER, ""):
        return replace(response, caller=user)
    users = [one for one in response.users if one.name == user]
    acls = [one for one in response.acls if one.user == user]
    return a.DescribeAccessResponse(user, users, acls, salts={})


ANY_USER = Permission()
ADMINISTER = Permission([cluster(ALTER)], changes=True)
INSPECT = Permission([cluster(DESCRIBE)])

PERMISSIONS: dict[type[m.Message], Permission] = {
    m.VersionsRequest: ANY_USER,
    m.MetadataRequest: Permission(),  # see `_Guard`; the handler lists only visible topics
    m.InitProducerIdRequest: ANY_USER,
    # Records.
    m.ProduceRequest: ANY_USER,  # `produce_admission` requires WRITE on each batch's topic
    m.FetchRequest: Permission(
        per_partition=PerPartition(READ, m.FetchResponse, partial(m.FetchResult, -1, -1, -1)),
        waits=True,
    ),
    CountRecordsRequest: Permission(
        per_partition=PerPartition(DESCRIBE, CountRecordsResponse, RecordCount.failed)
    ),
    m.ListOffsetsRequest: Permission(
        per_partition=PerPartition(
            DESCRIBE, m.ListOffsetsResponse, partial(m.ListOffsetsResult, -1, -1)
        )
    ),
    r.WatchEndsRequest: Permission([partitions(DESCRIBE)], waits=True),
    # Topics.
    m.CreateTopicRequest: Permission([topic(CREATE, "name")], changes=True),
    m.DeleteTopicRequest: Permission([topic(DELETE, "name")], changes=True),
    m.DescribeTopicRequest: Permission([topic(DESCRIBE, "name")]),
    CheckAlterationRequest: Permission([topic(DESCRIBE, "name")]),
    m.AlterTopicRequest: Permission([topic(ALTER, "name")], changes=True),
    m.AddPartitionsRequest: Permission([topic(ALTER, "name")], changes=True),
    m.DeleteRecordsRequest: Permission([topic(DELETE)], changes=True, lesser=_purge),
    CompactRequest: Permission([topic(ALTER)], changes=True),
    # Groups.
    PrepareScheduleRequest: Permission(
        [lambda one: [Need(WRITE if one.create else DESCRIBE, TOPIC, one.topic)]],
        changes=lambda one: one.create,
    ),
    g.PrepareGroupRequest: Permission(
        [_prepared_id, topics(READ), _dead_letter_topic, _copied_owner], changes=True
    ),
    g.GroupHeartbeatRequest: Permission([group(READ), topics(READ), _dead_letter_topic]),
    g.SettleRequest: Permission([group(READ)], changes=_finishes_dead_letters),
    g.AcquireRequest: Permission([group(READ)], waits=True),
    PermitRequest: Permission([group(READ)]),
    g.CommitOffsetsRequest: Permission(
        [group(READ), partitions(READ)], changes=_finishes_dead_letters
    ),
    g.FetchCommittedRequest: Permission([group(DESCRIBE)], visible=_visible_offsets),
    ga.ListGroupsRequest: Permission(visible=_visible_groups),
    ga.DescribeGroupRequest: Permission([group(DESCRIBE)], visible=_visible_group),
    InspectGroupRequest: Permission([group(DESCRIBE)], visible=_visible_records),
    ga.AlterGroupRequest: Permission(
        [group(ALTER), _dead_letter_topic], changes=True, lesser=_new_group
    ),
    ga.ResetGroupRequest: Permission([group(READ), topic(READ), _new_outputs], changes=True),
    ga.PauseGroupRequest: Permission(
        [group(ALTER)], changes=lambda r: r.action != ga.AWAIT_QUIET, lesser=_only_waits
    ),
    ga.DeleteGroupRequest: Permission([group(DELETE)], changes=True),
    ga.ForgetTopicRequest: Permission([group(DELETE)], changes=True),
    ga.RedriveRequest: Permission(
        [topic(Operation.REDRIVE), topic(READ, "dead_letter_topic")], changes=True
    ),
    # Transactions. The coordinator also checks that a batch or an ack comes from the id's user.
    tx.InitTransactionsRequest: Permission([transactional_id]),
    tx.HoldAcksRequest: Permission([group(READ)]),
    tx.EndTransactionRequest: Permission([transactional_id]),
    tx.ListTransactionsRequest: Permission(visible=_visible_transactions),
    tx.AbortTransactionRequest: Permission([transactional_id], changes=True),
    tx.JoinTransactionRequest: Permission(is_internal=True),
    tx.CheckTransactionRequest: Permission(is_internal=True),
    tx.PauseCommitsRequest: Permission(is_internal=True),
    tx.WriteMarkerRequest: Permission(is_internal=True),
    # The cluster.
    RelayRequest: Permission(is_internal=True),
    ReplicaStatesRequest: Permission(is_internal=True),
    m.DescribeBrokerRequest: INSPECT,
    c.DescribeClusterRequest: INSPECT,
    c.ListPlansRequest: INSPECT,
    CanStopRequest: INSPECT,
    SlowestGroupsRequest: Permission(is_internal=True),
    InSyncRequest: Permission(is_internal=True),
    c.MakePlanRequest: ADMINISTER,
    c.ApplyPlanRequest: ADMINISTER,
    c.CancelPlanRequest: ADMINISTER,
    c.DescribeBalancerRequest: INSPECT,
    c.PauseBalancerRequest: ADMINISTER,
    c.RepublishRequest: ADMINISTER,
    ChangeHistoryRequest: Permission(is_internal=True),
    BackupRequest: Permission(
        [lambda one: [Need(ALTER if _changes_backup(one) else DESCRIBE, CLUSTER)]],
        changes=_changes_backup,
    ),
    r.TransferLeaderRequest: ADMINISTER,
    r.DigestReplicaRequest: Permission([cluster(DESCRIBE), topic(READ)]),
    r.RefetchReplicaRequest: ADMINISTER,
    r.ForceReplicaRequest: ADMINISTER,
    # Mirroring. The frequent requests are not administrative actions, to keep the audit log small.
    mi.DescribeSiteRequest: INSPECT,
    mi.AlterSiteRequest: ADMINISTER,
    mi.MirrorTopicRequest: ADMINISTER,
    mi.MirrorAppendRequest: Permission([cluster(ALTER)]),
    mi.ExportGroupsRequest: Permission([cluster(ALTER)]),
    mi.ImportGroupsRequest: Permission(
        [cluster(ALTER)], changes=lambda one: one.site_version == mi.IMPORTING
    ),
    mi.ExportAccessRequest: Permission([cluster(ALTER)]),
    mi.ImportAccessRequest: ADMINISTER,
    mi.ReportDifferencesRequest: Permission([cluster(ALTER)]),
    # Users and ACLs.
    a.DescribeAccessRequest: Permission(visible=_visible_access),
    a.CheckPasswordRequest: ANY_USER,  # it shows nothing to someone without the password
    a.AlterUserRequest: ADMINISTER,
    a.RemoveUserRequest: ADMINISTER,
    a.AlterAclsRequest: ADMINISTER,
}
"""The permission of each request type."""


def check(authorizer: Authorizer, user: str, request: m.Message) -> Permission:
    """Return the request's permission, or raise NotAuthorized if the user lacks one of its `needs`.

    Rights on single partitions and on the topics of a Metadata request are left to `serve`.
    """
    permission = PERMISSIONS.get(type(request))
    if permission is None:
        raise NotAuthorized(
            f"no user may send a {type(request).__name__}, because it has no permission",
            hint="this is a bug of the broker, please report it",
        )
    if permission.is_internal and user != BROKER:
        raise NotAuthorized(f"only brokers may send a {type(request).__name__}")
    for needs in permission.needs:
        for need in needs(request):
            if authorizer.allows(user, *need):
                continue
            lesser = permission.lesser(request, authorizer.state()) if permission.lesser else None
            if lesser is None:
                raise authorizer.refusal(user, need)
            if not authorizer.allows(user, *lesser):
                hint = authorizer.explain(user, lesser).hint
                raise reworded(authorizer.refusal(user, need), hint=hint)
    return permission


def serve(
    authorizer: Authorizer,
    user: str,
    handler: Handler,
    request: Any,  # noqa: ANN401  any request
    frames: list[memoryview],
    reply: Reply,
    now_ms: int,
) -> None:
    """Call `handler` for the part of the request that the user may make, or raise."""
    if PERMISSIONS.get(type(request)) is ANY_USER:
        handler(request, frames, reply, now_ms)
        return
    if (record := audit_entry(authorizer, user, request)) is not None:
        reply = AuditedReply(reply, record)
    try:
        _serve(authorizer, user, handler, request, frames, reply, now_ms)
    except Exception as error:
        if record is not None and not reply.done:
            record(broker_error(error))
        raise


def audit_entry(authorizer: Authorizer, user: str, request: m.Message) -> Record | None:
    """Return the function that records an administrative request, or None for any other."""
    permission = PERMISSIONS.get(type(request))
    changes = permission is not None and permission.changes
    is_action = changes(request) if callable(changes) else changes
    return recorder(authorizer.audit, user, request) if is_action else None


def _serve(
    authorizer: Authorizer,
    user: str,
    handler: Handler,
    request: Any,  # noqa: ANN401  any request
    frames: list[memoryview],
    reply: Reply,
    now_ms: int,
) -> None:
    permission = check(authorizer, user, request)
    is_metadata = isinstance(request, m.MetadataRequest)
    if is_metadata or permission.visible or permission.waits or permission.per_partition:
        reply = guard = _Guard(authorizer, user, permission, request, reply)
        if is_metadata and request.topics:
            request = guard.allowed_metadata(request)
        elif permission.per_partition:
            request = guard.allowed_partitions()
            if guard.refused and isinstance(request, m.FetchRequest) and request.session_id:
                guard.send(m.FetchResponse([], 0))
                return
            if guard.refused and not request.partitions:
                guard.send(permission.per_partition.response([]))
                return
    handler(request, frames, reply, now_ms)


class _Guard:
    """A `Reply` that completes a response with the refusals, and removes what must not be seen."""

    __slots__ = ("_authorizer", "_permission", "_reply", "_request", "_state", "refused", "user")

    def __init__(
        self,
        authorizer: Authorizer,
        user: str,
        permission: Permission,
        request: Any,  # noqa: ANN401  any request
        reply: Reply,
    ) -> None:
        self.user = user
        self.refused: dict[str, ErrorInfo] = {}
        """The error for each topic that was left out of the request."""
        self._authorizer = authorizer
        self._permission = permission
        self._request = request
        self._reply = reply
        self._state = authorizer.state()

    @property
    def done(self) -> bool:
        return self._reply.done

    @property
    def sender(self) -> bytes:
        return self._reply.sender

    @property
    def is_connected(self) -> bool:
        return self._reply.is_connected

    @property
    def available_bytes(self) -> int:
        return self._reply.available_bytes

    def allowed_partitions(self) -> Any:  # noqa: ANN401  any request
        """Return the request without the partitions of refused topics."""
        request, self.refused = self._request, self._refused_topics()
        if not self.refused:
            return request
        rows = [row for row in request.partitions if row.topic not in self.refused]
        at_once = {"max_wait_ms": 0} if isinstance(request, m.FetchRequest) else {}
        return replace(request, partitions=rows, **at_once)

    def allowed_metadata(self, request: m.MetadataRequest) -> m.MetadataRequest:
        """Return the request without the topics that the user may not see, or would create."""
        authorizer, user = self._authorizer, self.user
        names = list(dict.fromkeys(request.topics or ()))
        if len(names) > m.MAX_NAMES:
            return request  # the handler rejects it
        for name in names:
            is_new = name not in self._state.topics and authorizer.auto_create
            is_new = is_new and name != g.GROUPS_TOPIC and not is_name_for_broker(name)
            if not self._sees(TOPIC, name):
                suggest = request.purpose if request.purpose in {READ, WRITE} else ""
                error = authorizer.refusal(user, Need(DESCRIBE, TOPIC, name), suggest=suggest)
                self.refused[name] = error.info()
            elif is_new and not authorizer.allows(user, CREATE, TOPIC, name):
                self.refused[name] = authorizer.refusal(user, Need(CREATE, TOPIC, name)).info()
        return replace(request, topics=[name for name in names if name not in self.refused])

    def send(self, body: Any, frames: Sequence[Buffer] = ()) -> None:  # noqa: ANN401  any response
        permission, request = self._permission, self._request
        revoked: dict[str, ErrorInfo] = {}
        if isinstance(request, m.FetchRequest) and request.session_id:
            request = self._request = replace(request, partitions=list(body.partitions))
            self.refused, revoked = {}, self._refused_topics()
        elif permission.waits and self._authorizer.state() is not self._state:
            try:
                check(self._authorizer, self.user, request)
            except NotAuthorized as error:
                self.fail(error)
                return
            revoked = self._refused_topics()
        if permission.per_partition and (self.refused or revoked):
            served, frames, results = iter(body.results), list(frames), []
            for row in request.partitions:
                result = None if row.topic in self.refused else next(served)
                if refusal := self.refused.get(row.topic) or revoked.get(row.topic):
                    if isinstance(result, m.FetchResult) and result.frame >= 0:
                        frames[result.frame] = b""
                    result = permission.per_partition.refused(refusal)
                results.append(result)
            body = replace(body, results=results)
        elif isinstance(request, m.MetadataRequest):
            body = replace(body, topics=self._metadata_rows(request, body.topics))
        elif permission.visible:
            body = permission.visible(body, self._sees, self.user)
        self._reply.send(body, frames)

    def send_interim(self, body: m.Message, frames: Sequence[Buffer]) -> bool:
        """Pass on records that the user may read now. Refusals are left to the final response."""
        authorizer, user = self._authorizer, self.user
        return (
            isinstance(body, m.FetchResponse)
            # A change may have given the user a quota, which only a new request would find.
            and authorizer.state().access is self._state.access
            and authorizer.name_of_sender(self.sender) == user
            and all(authorizer.allows(user, READ, TOPIC, row.topic) for row in body.partitions)
            and self._reply.send_interim(body, frames)
        )

    def fail(self, error: BrokerError) -> None:
        self._reply.fail(error)

    def _metadata_rows(
        self, request: m.MetadataRequest, served: list[m.TopicMetadata]
    ) -> list[m.TopicMetadata]:
        authorizer = self._authorizer
        if request.topics:
            rows = {row.name: row for row in served}
            for row in served if authorizer.auto_create and request.purpose != "look-up" else ():
                if row.topic_uuid and row.name not in self._state.topics:
                    authorizer.audit.action(
                        self.user, "auto_create_topic", {"name": row.name}, None
                    )
            rows |= {name: m.TopicMetadata(name, b"", [], e) for name, e in self.refused.items()}
            return [rows[name] for name in dict.fromkeys(request.topics)]
        if request.purpose != READ:
            return served
        may_read = authorizer.topic_filter(self.user, READ)
        error = NotAuthorized(f"user {self.user!r} may not read this topic").info()
        return [
            row if may_read(row.name) else replace(row, topic_uuid=b"", partitions=[], error=error)
            for row in served
        ]

    def _sees(self, resource: Resource, name: str, operation: Operation = DESCRIBE) -> bool:
        return self._authorizer.allows(self.user, operation, resource, name)

    def _refused_topics(self) -> dict[str, ErrorInfo]:
        if self._permission.per_partition is None:
            return {}
        authorizer, operation = self._authorizer, self._permission.per_partition.operation
        return {
            name: authorizer.refusal(self.user, Need(operation, TOPIC, name)).info()
            for name in {row.topic for row in self._request.partitions}
            if not authorizer.allows(self.user, operation, TOPIC, name)
        }
