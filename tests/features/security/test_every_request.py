"""Every native request type, sent with no key, a wrong key, without rights and with them."""

import re
from typing import NamedTuple

import msgspec
import pytest

from ringlog.broker.security.permissions import PERMISSIONS
from ringlog.client import Consumer, Credentials
from ringlog.client.errors import ErrorCode
from ringlog.client.network.requests import API_OF
from ringlog.client.protocol import access as a
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import mirror as mi
from ringlog.client.protocol import replicas as r
from ringlog.client.protocol import transactions as tx
from ringlog.client.protocol.backup import BackupRequest, ChangeHistoryRequest, HistoryLoss
from ringlog.client.protocol.compaction import CompactRequest
from ringlog.client.protocol.health import CanStopRequest, InSyncRequest
from ringlog.client.protocol.inspection import InspectGroupRequest
from ringlog.client.protocol.rates import PermitRequest
from ringlog.client.protocol.record_counts import CountedPartition, CountRecordsRequest
from ringlog.client.protocol.relay import RelayRequest, ReplicaStatesRequest
from ringlog.client.protocol.retention import SlowestGroupsRequest
from ringlog.client.protocol.scheduled import PrepareScheduleRequest
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

MEMBER = "a" * 32
WAIT = 30_000
BATCH = encode_batch([b"value"], timestamps=1_700_000_000_000)


class Case(NamedTuple):
    request: m.Message
    rights: str = ""
    """What the request needs, as `resource:name:operation`. Each one is tested to be necessary."""
    outcome: str = "OK"
    """The error code for a user who has the rights. An error shows that the handler was reached."""


ALTER, DESCRIBE = "cluster::alter", "cluster::describe"
CONSUME = "group:g:read topic:t:read"

CASES = [
    Case(m.VersionsRequest("test", "1")),
    Case(m.MetadataRequest(["t"]), "topic:t:describe"),
    Case(m.CreateTopicRequest("new", 1, 1, {}, b"", WAIT), "topic:new:create"),
    Case(m.DeleteTopicRequest("doomed", b"", WAIT), "topic:doomed:delete"),
    Case(m.DescribeTopicRequest("t"), "topic:t:describe"),
    Case(m.AlterTopicRequest("t", {"retention.ms": "-1"}, WAIT), "topic:t:alter"),
    Case(m.CheckAlterationRequest("t", {"retention.ms": "-1"}), "topic:t:describe"),
    Case(m.AddPartitionsRequest("growing", 2, WAIT), "topic:growing:alter"),
    Case(m.InitProducerIdRequest()),
    Case(m.ProduceRequest(-1, WAIT, [m.ProducePartition("t", b"", 0)]), "topic:t:write"),
    Case(m.FetchRequest(0, 1, 1000, [m.FetchPartition("t", b"", 0, 0, 1000)]), "topic:t:read"),
    Case(m.ListOffsetsRequest([m.ListOffsetsPartition("t", b"", 0, -1)]), "topic:t:describe"),
    Case(CountRecordsRequest([CountedPartition("t", b"", 0, 0, -1)]), "topic:t:describe"),
    Case(m.DeleteRecordsRequest("t", b"", 0, 0, WAIT), "topic:t:delete"),
    Case(CompactRequest("t", b"", 0, -1, 0), "topic:t:alter", "INVALID_CONFIG"),
    Case(m.DescribeBrokerRequest(), DESCRIBE),
    Case(c.DescribeClusterRequest(), DESCRIBE),
    Case(CanStopRequest(0), DESCRIBE),
    Case(SlowestGroupsRequest(0, []), "", "NOT_AUTHORIZED"),
    Case(InSyncRequest(0), "", "NOT_AUTHORIZED"),
    Case(c.MakePlanRequest("replication", -1, -1, 0, WAIT, "t", 3), ALTER, "NEEDS_CLUSTER"),
    Case(c.ListPlansRequest(WAIT), DESCRIBE, "NEEDS_CLUSTER"),
    Case(c.ApplyPlanRequest("1", 0, WAIT), ALTER, "NEEDS_CLUSTER"),
    Case(c.CancelPlanRequest("1", WAIT), ALTER, "NEEDS_CLUSTER"),
    Case(c.DescribeBalancerRequest(WAIT), DESCRIBE, "NEEDS_CLUSTER"),
    Case(c.PauseBalancerRequest(True, WAIT), ALTER, "NEEDS_CLUSTER"),
    Case(BackupRequest(), DESCRIBE),
    Case(BackupRequest(accepted=(HistoryLoss("id", "t", ()),)), ALTER),
    Case(ChangeHistoryRequest(b"", 1, 0), "", "NOT_AUTHORIZED"),
    Case(BackupRequest(turns_off=True), ALTER),
    Case(BackupRequest(damaged=(("key", "corrupt"),)), ALTER, "INVALID_REQUEST"),
    Case(PrepareScheduleRequest("t", False, WAIT), "topic:t:describe"),
    Case(c.RepublishRequest(WAIT), ALTER, "NEEDS_CLUSTER"),
    Case(r.TransferLeaderRequest("t", b"", 0, 0, WAIT), ALTER),
    Case(r.DigestReplicaRequest("t", b"", 0, -1, 0, 1000), f"{DESCRIBE} topic:t:read"),
    Case(r.RefetchReplicaRequest("t", b"", 0, 0, WAIT), ALTER, "INVALID_REQUEST"),
    Case(r.ForceReplicaRequest("t", b"", 0, 0, 0, "test", WAIT), ALTER, "INVALID_REQUEST"),
    Case(r.WatchEndsRequest([r.WatchedPartition("t", b"", 0, -1, -1)], 0), "topic:t:describe"),
    Case(g.PrepareGroupRequest("g", ["t"], "failed", WAIT), f"{CONSUME} topic:failed:create"),
    Case(
        g.GroupHeartbeatRequest("joined", "b" * 32, 0, "test", 0, ["t"], g.GroupSettings()),
        "group:joined:read topic:t:read",
    ),
    Case(g.SettleRequest("g", MEMBER, 1, []), "group:g:read", "UNKNOWN_MEMBER"),
    Case(g.AcquireRequest("g", MEMBER, 1, 1, 0), "group:g:read", "UNKNOWN_MEMBER"),
    Case(PermitRequest("g", MEMBER, 1, 1, 0), "group:g:read", "UNKNOWN_MEMBER"),
    Case(
        g.CommitOffsetsRequest("g", MEMBER, 1, [g.CommitPartition("t", b"", 0, 0)]),
        CONSUME,
        "UNKNOWN_MEMBER",
    ),
    Case(g.FetchCommittedRequest("g"), "group:g:describe"),
    Case(ga.ListGroupsRequest(0)),
    Case(ga.DescribeGroupRequest("g"), "group:g:describe"),
    Case(InspectGroupRequest("g", 1, 0), "group:g:describe"),
    Case(ga.AlterGroupRequest("g", g.GroupSettings(max_attempts=2)), "group:g:alter"),
    Case(
        ga.ResetGroupRequest("g", "t", b"", [ga.ResetPartition(0, 0)], force=True),
        CONSUME,
        "STALE_TOPIC",
    ),
    Case(
        ga.RedriveRequest("t", 0, "absent", b"", [0], ""),
        "topic:t:redrive topic:absent:read",
        "STALE_TOPIC",
    ),
    Case(
        g.PrepareGroupRequest("g", [], "copy", WAIT, copy_of="gone", copy_partitions=1),
        f"group:g:read topic:copy:create {ALTER}",
    ),
    Case(PrepareScheduleRequest("t", True, WAIT), "topic:t:write"),
    Case(ga.PauseGroupRequest("absent", ga.PAUSE), "group:absent:alter", "UNKNOWN_GROUP"),
    Case(ga.DeleteGroupRequest("absent"), "group:absent:delete", "UNKNOWN_GROUP"),
    Case(ga.ForgetTopicRequest("absent", "t"), "group:absent:delete", "UNKNOWN_GROUP"),
    Case(tx.InitTransactionsRequest("id", WAIT, b"1"), "transactional-id:id:write"),
    Case(tx.HoldAcksRequest("g", MEMBER, 1, 0, 0, []), "group:g:read", "UNKNOWN_TRANSACTION"),
    Case(
        tx.EndTransactionRequest("absent", 0, 0, True),
        "transactional-id:absent:write",
        "UNKNOWN_TRANSACTION",
    ),
    Case(
        tx.AbortTransactionRequest("absent"), "transactional-id:absent:write", "UNKNOWN_TRANSACTION"
    ),
    Case(tx.ListTransactionsRequest(0)),
    # Only brokers may send these.
    Case(RelayRequest(0, m.ApiKey.METADATA, b"", WAIT), "", "NOT_AUTHORIZED"),
    Case(ReplicaStatesRequest(""), "", "NOT_AUTHORIZED"),
    Case(tx.JoinTransactionRequest(0, 0, "", []), "", "NOT_AUTHORIZED"),
    Case(tx.CheckTransactionRequest(0, tx.Participant("g")), "", "NOT_AUTHORIZED"),
    Case(tx.PauseCommitsRequest(0, 0, 0), "", "NOT_AUTHORIZED"),
    Case(tx.WriteMarkerRequest(0, 0, True, tx.Participant("g")), "", "NOT_AUTHORIZED"),
    Case(a.AlterUserRequest("added", create=True, timeout_ms=WAIT), ALTER),
    Case(a.RemoveUserRequest("doomed", WAIT), ALTER),
    Case(a.AlterAclsRequest([a.Acl("kept", "allow", "topic", "x", "read")], [], WAIT), ALTER),
    Case(a.DescribeAccessRequest()),
    Case(a.CheckPasswordRequest("kept", b"wrong")),
    Case(mi.DescribeSiteRequest(), DESCRIBE),
    Case(
        mi.AlterSiteRequest(mi.Site("pair", "standby", version=7), WAIT), ALTER, "MIRROR_CONFLICT"
    ),
    Case(mi.MirrorTopicRequest(1, "t", b"", 1, 1, {}, WAIT), ALTER, "MIRROR_CONFLICT"),
    Case(mi.MirrorAppendRequest(1, []), ALTER, "MIRROR_CONFLICT"),
    Case(mi.ExportGroupsRequest(0), ALTER),
    Case(mi.ImportGroupsRequest(1, 0, []), ALTER, "MIRROR_CONFLICT"),
    Case(mi.ExportAccessRequest(), ALTER, "MIRROR_CONFLICT"),
    Case(mi.ImportAccessRequest(1, b"{}", WAIT), ALTER, "MIRROR_CONFLICT"),
    Case(mi.ReportDifferencesRequest(1, 0, []), ALTER, "MIRROR_CONFLICT"),
]

UNAUDITED = re.compile(
    # These change nothing.
    "Describe|List|Fetch|Export|Digest|Versions|CheckPassword|"
    # The flow of records, which is too frequent to be logged.
    "Produce|Init|GroupHeartbeat|Settle|Acquire|Permit|CommitOffsets|HoldAcks|EndTransaction|"
    "MirrorAppend|ImportGroups|ReportDifferences"
)


@pytest.fixture(scope="module")
def broker(tmp_path_factory, every_failure_audited):
    with SecuredBroker(tmp_path_factory.mktemp("secured")) as running, running.admin() as admin:
        for name in ("t", "doomed", "growing"):
            admin.create_topic(name)
        for name in ("kept", "doomed"):
            admin.add_user(name)
        settings = {"bootstrap_servers": running.address, "credentials": running.admin_key}
        with Consumer("t", group_id="g", **settings) as consumer:
            until(lambda: consumer.poll(0.05) or consumer.assignment)
        admin.list_groups()  # waits until every coordinator is ready
        yield running


def send(client, request):
    key = API_OF[type(request)]
    client.send(key, request, [BATCH] if key is m.ApiKey.PRODUCE else [])


def error_of(client, request):
    """Send the request, and return its error or that of its only row."""
    send(client, request)
    header, _frames = client.receive()
    if header.error is not None:
        return header.error
    body = msgspec.msgpack.decode(header.body, type=m.APIS[API_OF[type(request)]].response)
    rows = body.topics if isinstance(body, m.MetadataResponse) else getattr(body, "results", ())
    return rows[0].error if rows else None


def test_every_request_type_has_a_permission_and_a_case():
    requests = {api.request for api in m.APIS.values()}
    assert set(m.APIS) == set(m.ApiKey)
    assert set(PERMISSIONS) == requests
    assert {type(case.request) for case in CASES} == requests


def test_no_request_is_answered_or_executed_without_an_accepted_key(broker):
    stranger = Credentials.generate("admin", Credentials.load(broker.admin_key).broker_keys)
    wrong_key = dict(stranger.client_options(stranger.broker_keys[0]))
    clients = []
    for case in CASES:
        for options in (None, wrong_key):
            clients.append(broker.client(options))
            send(clients[-1], case.request)
    with broker.admin() as admin:
        before = admin.list_topics(), admin.list_users(), admin.list_acls()
        clients[0].is_silent(500)
        answered = [not client.is_silent(0) for client in clients]
        for client in clients:
            client.close()
        assert not any(answered)
        assert (admin.list_topics(), admin.list_users(), admin.list_acls()) == before


@pytest.mark.parametrize("case", CASES, ids=lambda case: type(case.request).__name__)
def test_request_needs_exactly_its_rights(broker, case, caplog):
    user = f"{type(case.request).__name__}{CASES.index(case)}"
    needed = [a.Acl(user, "allow", *right.split(":")) for right in case.rights.split()]
    with broker.client_as(broker.add_user(user)) as client, broker.admin() as admin:

        def allow(acl):
            admin.allow(
                user, acl.operation, **{acl.resource.replace("-", "_"): acl.pattern or True}
            )

        if needed:
            assert error_of(client, case.request).code == ErrorCode.NOT_AUTHORIZED
        for acl in needed:
            allow(acl)
        for acl in needed:
            admin.remove_acls([acl])
            error = error_of(client, case.request)
            assert error.code == ErrorCode.NOT_AUTHORIZED
            assert error.cause.startswith(f"user {user!r} may not {acl.operation} ")
            target = f"--{acl.resource} {acl.pattern}".rstrip()
            assert f"ringlog acl allow {user} {target} --operations {acl.operation}" in error.hint
            allow(acl)
        error = error_of(client, case.request)
        assert (ErrorCode(error.code).name if error else "OK") == case.outcome, error
    is_exempt = case.outcome == "NOT_AUTHORIZED" or case.rights.endswith("describe")
    if not (is_exempt or UNAUDITED.match(user)):
        assert f'"event": "action", "user": "{user}"' in caplog.text


def test_request_type_without_a_permission_is_refused_even_for_the_admin(broker, monkeypatch):
    monkeypatch.delitem(PERMISSIONS, m.DescribeBrokerRequest)
    with broker.client_as(broker.admin_key) as client:
        assert error_of(client, m.DescribeBrokerRequest()).code == ErrorCode.NOT_AUTHORIZED
