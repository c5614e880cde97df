"""Every Kafka request type without a login, with a wrong password, and without and with rights."""

import itertools
import re
import sys
from typing import NamedTuple
from uuid import UUID

import msgspec
import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.groups.consumer_protocol import encode_assignment, encode_subscription
from ringlog.broker.kafka.messages import access, admin, core, groups, replicas, share, transactions
from ringlog.broker.kafka.schema import Row
from tests.features.kafka.members import find_coordinator
from tests.features.kafka.secured import SecuredKafkaBroker, choose
from tests.features.kafka.wire import FETCH_BY_ID, batch, fetch_request, frame, produce_request
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.waiting import until

TOPIC, BROKER, GROUP = 2, 4, 32
REFUSALS = {
    "topic": Code.TOPIC_AUTHORIZATION_FAILED,
    "group": Code.GROUP_AUTHORIZATION_FAILED,
    "id": Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    "cluster": Code.CLUSTER_AUTHORIZATION_FAILED,
}
UNAUDITED = re.compile(
    # These change nothing.
    "Describe|Fetch|AlterReplicaLogDirs|"
    # These find nothing to change here. Otherwise they make a native request, which is logged.
    "DeleteAcls|ElectLeaders|Reassignments|^AlterConfigs|"
    # The flow of records, which is too frequent to be logged.
    "Produce|Txn|(Join|Sync|Leave)Group|Heartbeat|OffsetCommit|Acknowledge"
)
_numbers = itertools.count()


class Case(NamedTuple):
    """A request about the topic and the group `name`, and all the rights that it needs."""

    request: object
    needs: str = ""
    allowed: int = Code.NONE
    """The code for a user that has these rights."""


def commit(name):
    rows = [groups.OffsetCommitRequestTopic(name, [groups.OffsetCommitRequestPartition(0, 0)])]
    return groups.OffsetCommitRequest(name, topics=rows)


def cases(name):
    """The topic and the group exist, and the group has an offset but no members."""
    return (
        topic_cases(name)
        + group_cases(name)
        + transaction_cases(name)
        + admin_cases(name)
        + share_cases(name)
    )


def topic_cases(name):
    new = f"{name}-new"
    ends = [core.ListOffsetsTopic(name, [core.ListOffsetsPartition(0, -1, -1)])]
    epochs = [core.OffsetForLeaderTopic(name, [core.OffsetForLeaderPartition()])]
    trims = [admin.DeleteRecordsTopic(name, [admin.DeleteRecordsPartition()])]
    growth = [admin.CreatePartitionsTopic(name, 2)]
    replaced = [admin.AlterConfigsRequestAlterConfigsResource(TOPIC, name)]
    setting = admin.IncrementalAlterConfigsRequestAlterableConfig("retention.ms", 0, "3600000")
    changed = [admin.IncrementalAlterConfigsRequestAlterConfigsResource(TOPIC, name, [setting])]
    return [
        Case(core.ApiVersionsRequest()),
        Case(core.SaslHandshakeRequest("PLAIN"), "", Code.ILLEGAL_SASL_STATE),
        Case(core.SaslAuthenticateRequest(b""), "", Code.ILLEGAL_SASL_STATE),
        Case(core.InitProducerIdRequest()),
        Case(admin.DescribeClusterRequest()),
        Case(groups.ListGroupsRequest()),
        Case(core.MetadataRequest([core.MetadataRequestTopic(name=name)]), "describe:topic"),
        Case(core.MetadataRequest([core.MetadataRequestTopic(name=new)]), "create:topic"),
        Case(produce_request(batch(), topic=name), "write:topic"),
        Case(fetch_request(topic=name), "read:topic"),
        Case(fetch_request(topic=name, epoch=99), "read:topic", Code.UNKNOWN_LEADER_EPOCH),
        Case(core.ListOffsetsRequest(topics=ends), "describe:topic"),
        Case(core.OffsetForLeaderEpochRequest(topics=epochs), "describe:topic"),
        *(
            case
            for dry_run in (False, True)
            for case in (
                Case(
                    admin.CreateTopicsRequest([admin.CreatableTopic(new, 1, 1)], 0, dry_run),
                    "create:topic",
                ),
                Case(admin.CreatePartitionsRequest(growth, 0, dry_run), "alter:topic"),
                Case(admin.AlterConfigsRequest(replaced, dry_run), "alter:topic"),
                Case(admin.IncrementalAlterConfigsRequest(changed, dry_run), "alter:topic"),
            )
        ),
        Case(admin.DeleteTopicsRequest([admin.DeleteTopicState(name)]), "delete:topic"),
        Case(admin.DeleteRecordsRequest(trims), "delete:topic"),
        Case(
            admin.DescribeConfigsRequest([admin.DescribeConfigsResource(TOPIC, name)]),
            "describe:topic",
        ),
        Case(
            admin.DescribeConfigsRequest([admin.DescribeConfigsResource(BROKER, "0")]),
            "describe:cluster",
        ),
    ]


def group_cases(name):
    join = [groups.JoinGroupRequestProtocol("range")]
    offsets = groups.OffsetFetchRequestGroup(
        name, topics=[groups.OffsetFetchRequestTopics(name, [0])]
    )
    deleted = [groups.OffsetDeleteRequestTopic(name, [groups.OffsetDeleteRequestPartition()])]
    member = groups.ConsumerGroupHeartbeatRequest(name, "m", 0, None, None, 9000, [name])
    stranger = [groups.MemberIdentity("stranger")]
    return [
        Case(groups.FindCoordinatorRequest(coordinator_keys=[name]), "describe:group"),
        Case(
            groups.JoinGroupRequest(name, 9000, protocol_type="x", protocols=join),
            "read:group",
            Code.MEMBER_ID_REQUIRED,
        ),
        Case(groups.SyncGroupRequest(name, 1, "stranger"), "read:group", Code.UNKNOWN_MEMBER_ID),
        Case(groups.HeartbeatRequest(name, 1, "stranger"), "read:group", Code.UNKNOWN_MEMBER_ID),
        Case(
            groups.LeaveGroupRequest(name, members=stranger), "read:group", Code.UNKNOWN_MEMBER_ID
        ),
        Case(member, "read:group read:topic"),
        Case(commit(name), "read:group read:topic"),
        Case(groups.OffsetFetchRequest(groups=[offsets]), "describe:group describe:topic"),
        Case(groups.OffsetDeleteRequest(name, deleted), "delete:group read:topic"),
        Case(groups.DescribeGroupsRequest([name]), "describe:group"),
        Case(
            groups.ConsumerGroupDescribeRequest([name]), "describe:group", Code.GROUP_ID_NOT_FOUND
        ),
        Case(groups.DeleteGroupsRequest([name]), "delete:group"),
    ]


def share_cases(name):
    other = Code.GROUP_ID_NOT_FOUND  # it is not a share group
    offsets = [share.DescribeShareGroupOffsetsRequestGroup(name)]
    return [
        Case(
            share.ShareGroupHeartbeatRequest(name, "m", 0, None, [name]),
            "read:group read:topic",
            other,
        ),
        Case(share.ShareGroupDescribeRequest([name]), "describe:group", other),
        Case(share.ShareFetchRequest(name, "m"), "read:group"),
        Case(
            share.ShareAcknowledgeRequest(name, "m", 1), "read:group", Code.SHARE_SESSION_NOT_FOUND
        ),
        Case(share.DescribeShareGroupOffsetsRequest(offsets), "describe:group"),
        Case(share.AlterShareGroupOffsetsRequest(name), "read:group", other),
        Case(share.DeleteShareGroupOffsetsRequest(name), "delete:group", other),
    ]


def transaction_cases(name):
    """The transactional id has not been used, so a request that is allowed gets `unknown`."""
    own, unknown = f"id-{name}", Code.INVALID_PRODUCER_ID_MAPPING
    added = [transactions.AddPartitionsToTxnTopic(name, [0])]
    offset = transactions.TxnOffsetCommitRequestPartition(0, 1)
    offsets = [transactions.TxnOffsetCommitRequestTopic(name, [offset])]
    return [
        Case(groups.FindCoordinatorRequest(key_type=1, coordinator_keys=[own]), "describe:id"),
        Case(core.InitProducerIdRequest(own, 9000), "write:id"),
        Case(
            transactions.AddPartitionsToTxnRequest(own, 0, 0, added),
            "write:id write:topic",
            unknown,
        ),
        Case(transactions.AddOffsetsToTxnRequest(own, 0, 0, name), "read:group write:id", unknown),
        Case(
            transactions.TxnOffsetCommitRequest(own, name, topics=offsets),
            "read:group read:topic",
            unknown,
        ),
        Case(transactions.EndTxnRequest(own), "write:id", unknown),
        Case(
            transactions.DescribeTransactionsRequest([own]),
            "describe:id",
            Code.TRANSACTIONAL_ID_NOT_FOUND,
        ),
        Case(transactions.ListTransactionsRequest()),
    ]


def admin_cases(name):
    acl = (TOPIC, name, 3, "User:nobody", "*", 3, 3)
    user = access.AlterClientQuotasRequestEntityData("user", "nobody")
    quota = access.AlterClientQuotasRequestEntryData(
        [user], [access.OpData("producer_byte_rate", 1e6)]
    )
    password = access.ScramCredentialUpsertion(f"{name}-new", 1, 4096, b"salt", bytes(32))
    move = replicas.ReassignableTopic(name, [replicas.ReassignablePartition(0, [0])])
    folder = replicas.AlterReplicaLogDir("/other", [replicas.AlterReplicaLogDirTopic(name, [0])])
    writers = [replicas.DescribeProducersRequestTopicRequest(name, [0])]
    pages = [replicas.DescribeTopicPartitionsRequestTopicRequest(name)]
    setting = admin.IncrementalAlterConfigsRequestAlterableConfig(
        "consumer.session.timeout.ms", 0, "50000"
    )
    changed = [admin.IncrementalAlterConfigsRequestAlterConfigsResource(GROUP, name, [setting])]
    reset = [admin.AlterConfigsRequestAlterConfigsResource(BROKER, "0")]
    return [
        Case(access.DescribeAclsRequest(*acl), "describe:cluster"),
        Case(access.CreateAclsRequest([access.AclCreation(*acl)]), "alter:cluster"),
        Case(access.DeleteAclsRequest([access.DeleteAclsFilter(*acl)]), "alter:cluster"),
        Case(access.DescribeClientQuotasRequest(), "describe:cluster"),
        Case(access.AlterClientQuotasRequest([quota]), "alter:cluster"),
        Case(access.DescribeUserScramCredentialsRequest(), "describe:cluster"),
        Case(access.AlterUserScramCredentialsRequest([], [password]), "alter:cluster"),
        Case(replicas.DescribeLogDirsRequest(), "describe:cluster"),
        Case(
            replicas.AlterReplicaLogDirsRequest([folder]), "alter:cluster", Code.LOG_DIR_NOT_FOUND
        ),
        Case(replicas.ElectLeadersRequest(), "alter:cluster"),
        Case(replicas.AlterPartitionReassignmentsRequest(topics=[move]), "alter:cluster"),
        Case(replicas.ListPartitionReassignmentsRequest(), "describe:cluster"),
        Case(replicas.DescribeProducersRequest(writers), "read:topic"),
        Case(replicas.DescribeTopicPartitionsRequest(pages), "describe:topic"),
        Case(admin.ListConfigResourcesRequest(), "describe:cluster"),
        Case(
            admin.DescribeConfigsRequest([admin.DescribeConfigsResource(GROUP, name)]),
            "describe:group",
        ),
        Case(admin.IncrementalAlterConfigsRequest(changed), "alter:group"),
        Case(admin.AlterConfigsRequest(reset), "alter:cluster"),
    ]


each_case = pytest.mark.parametrize(
    "index",
    [
        pytest.param(
            index,
            id=type(case.request).__name__,
        )
        for index, case in enumerate(cases("t"))
    ],
)


@pytest.fixture(scope="module")
def broker(tmp_path_factory, every_failure_audited):
    folder = tmp_path_factory.mktemp("secured")
    with SecuredKafkaBroker(folder, auto_create_topics=True, **kafka_tls(folder)) as running:
        running.add_kafka_user("owner", topic="*", group="*")
        running.add_kafka_user("nobody")
        with running.wire_as("owner") as wire, running.admin() as operator:
            find_coordinator(wire)
            operator.list_groups()  # waits until every coordinator is ready
        yield running


@pytest.fixture(scope="module")
def operator(broker):
    with broker.admin() as client:
        yield client


@pytest.fixture
def name(broker, operator):
    """The name of a new topic, group and user. The user has no rights."""
    name = f"n{next(_numbers):03}"
    broker.add_kafka_user(name)
    operator.create_topic(name)
    with broker.wire_as("owner") as wire:
        find_coordinator(wire, name)
        until(lambda: not codes_in(ask(wire, commit(name))), "the commit")
    return name


def ask(wire, request):
    answer = type(request).__name__.replace("Request", "Response")
    return wire.ask(request, getattr(sys.modules[type(request).__module__], answer))


def codes_in(value):
    """Return the error codes in all parts of a response, except 0."""
    if isinstance(value, Row):
        own = {getattr(value, "error_code", 0), getattr(value, "partition_error_code", 0)} - {0}
        return own | codes_in(list(msgspec.structs.astuple(value)))
    return set().union(*map(codes_in, value)) if isinstance(value, list) else set()


def on(resource, name):
    if resource == "id":
        return {"transactional_id": f"id-{name}"}
    return {resource: True if resource == "cluster" else f"{name}*"}


def test_every_request_type_has_a_row(broker):
    with broker.wire() as wire:
        offered = {row.api_key for row in ask(wire, core.ApiVersionsRequest()).api_keys}
    assert offered == {case.request.api.key for case in cases("t")}


@each_case
def test_without_a_login_and_after_a_wrong_password(broker, index):
    request = cases("t")[index].request
    data = frame(request, request.api.max_version)
    with broker.wire() as wire:
        if isinstance(request, core.ApiVersionsRequest | core.SaslHandshakeRequest):
            assert not codes_in(ask(wire, request))
        elif isinstance(request, core.SaslAuthenticateRequest):
            assert codes_in(ask(wire, request)) == {Code.ILLEGAL_SASL_STATE}
        else:
            wire.socket.sendall(data)
            assert wire.is_closed_by_broker()
    with broker.wire() as wire:
        choose(wire, "PLAIN")
        wire.socket.sendall(frame(core.SaslAuthenticateRequest(b"\0owner\0wrong"), 2) + data)
        _, response = wire.receive(core.SaslAuthenticateResponse, 2)
        assert response.error_code == Code.SASL_AUTHENTICATION_FAILED
        assert wire.is_closed_by_broker()


@each_case
def test_without_and_with_rights(broker, operator, name, index, caplog):
    request, needs, allowed = cases(name)[index]
    needs = [need.split(":") for need in needs.split()]
    with broker.wire_as(name) as wire:
        if needs:
            assert codes_in(ask(wire, request)) == {REFUSALS[needs[0][1]]}
        for operation, resource in needs:  # all other rights are not enough
            rules = operator.allow(name, "all", topic="*", group="*", cluster=True)
            rules += operator.deny(name, operation, **on(resource, name))
            assert codes_in(ask(wire, request)) == {REFUSALS[resource]}
            operator.remove_acls(rules)
        topic = operator.describe_topic(name)
        assert [row.high_watermark for row in topic.partitions] == [0]
        assert f"{name}-new" not in operator.list_topics()
        assert [row.committed for row in operator.describe_group(name).partitions] == [0]

        for operation, resource in needs:
            operator.allow(name, operation, **on(resource, name))
        assert codes_in(ask(wire, request)) == {allowed} - {0}
    is_exempt = getattr(request, "validate_only", False) or UNAUDITED.search(type(request).__name__)
    if not is_exempt and any(operation != "describe" for operation, _ in needs):
        assert f'"event": "action", "user": "{name}"' in caplog.text


def test_hidden_topics_and_groups_are_not_named(broker, operator, name):
    topic_id = operator.describe_topic(name).topic_uuid
    questions = [
        core.MetadataRequest(None),
        core.MetadataRequest([core.MetadataRequestTopic(topic_id)]),
        groups.ListGroupsRequest(),
    ]
    with broker.wire_as(name) as wire:
        assert [one for one in questions if name in repr(ask(wire, one))] == []
        deletion = ask(wire, admin.DeleteTopicsRequest([admin.DeleteTopicState(None, topic_id)]))
        assert (codes_in(deletion), name in repr(deletion)) == ({Code.UNKNOWN_TOPIC_ID}, False)
        operator.allow(name, "describe", topic=name, group=name)
        assert [one for one in questions if name not in repr(ask(wire, one))] == []
        assert len(ask(wire, questions[0]).topics) == len(ask(wire, questions[2]).groups) == 1


def test_a_group_reveals_only_visible_topics(broker, operator, name):
    operator.create_topic(hidden := f"hidden-{name}")
    operator.allow(name, "read", topic=name, group=name)
    questions = [
        groups.DescribeGroupsRequest([name]),
        groups.ConsumerGroupDescribeRequest([name]),
        groups.OffsetFetchRequest(groups=[groups.OffsetFetchRequestGroup(name)]),
    ]
    with broker.wire_as("owner") as owner, broker.wire_as(name) as wire:
        assert not codes_in(ask(owner, msgspec.structs.replace(commit(hidden), group_id=name)))
        join = groups.ConsumerGroupHeartbeatRequest(name, "a", 0, None, None, 9000, [hidden])
        assert not codes_in(ask(owner, join))
        assert all(hidden in repr(ask(owner, one)) for one in questions)
        assert not any(hidden in repr(ask(wire, one)) for one in questions)
        ask(wire, groups.ConsumerGroupHeartbeatRequest(name, "b", 0, None, None, 9000, [], ".*"))
    members = operator.describe_group(name).members
    assert sorted(list(one.topics) for one in members) == [[hidden], [name]]


def test_a_classic_member_reveals_only_visible_topics(broker, operator, name):
    operator.create_topic(hidden := f"hidden-{name}")
    operator.allow(name, "read", topic=name, group=name)
    sent = encode_subscription([hidden, name]), encode_assignment({hidden: [0], name: [0]})

    def described(wire):
        (member,) = ask(wire, groups.DescribeGroupsRequest([name])).groups[0].members
        return bytes(member.member_metadata), bytes(member.member_assignment)

    with broker.wire_as("owner") as owner, broker.wire_as(name) as wire:
        protocols = [groups.JoinGroupRequestProtocol("range", sent[0])]
        join = groups.JoinGroupRequest(name, 60_000, 60_000, "", "static", "consumer", protocols)
        joined = ask(owner, join)
        rows = [groups.SyncGroupRequestAssignment(joined.member_id, sent[1])]
        sync = groups.SyncGroupRequest(
            name, joined.generation_id, joined.member_id, "static", assignments=rows
        )
        assert not codes_in(ask(owner, sync))
        assert described(owner) == sent
        assert described(wire) == (encode_subscription([name]), encode_assignment({name: [0]}))


def test_a_consumer_is_told_that_it_needs_to_read_its_group(broker, name):
    with broker.wire_as(name) as wire:
        (row,) = ask(wire, groups.FindCoordinatorRequest(coordinator_keys=[name])).coordinators
    assert "a consumer needs read" in row.error_message
    assert row.error_message.endswith(f"acl allow {name} --group {name} --operations describe")


@pytest.mark.parametrize("session_epoch", [-1, 0], ids=["no session", "session"])
def test_a_fetch_by_id_needs_the_right_to_read(broker, operator, name, session_epoch):
    with broker.wire_as(name) as wire, broker.wire_as("owner") as owner:
        assert owner.produce(batch(), topic=name).error_code == 0
        request = fetch_request(topic_id=owner.topic_id(name))
        request = msgspec.structs.replace(request, session_epoch=session_epoch)

        def fetch():
            (row,) = wire.ask(request, core.FetchResponse, FETCH_BY_ID).responses[0].partitions
            return row.error_code, bool(row.records)

        assert fetch() == (Code.UNKNOWN_TOPIC_ID, False)  # as if the topic did not exist
        text = str(UUID(bytes=request.topics[0].topic_id))
        (row,) = wire.ask(fetch_request(topic=text), core.FetchResponse, 12).responses[0].partitions
        assert (row.error_code, bool(row.records)) == (Code.TOPIC_AUTHORIZATION_FAILED, False)
        rules = operator.allow(name, "read", topic=name)
        assert fetch() == (Code.NONE, True)
        operator.remove_acls(rules)
        operator.allow(name, "describe", topic=name)
        assert fetch() == (Code.TOPIC_AUTHORIZATION_FAILED, False)


def test_a_waiting_fetch_gets_no_records_after_its_right_is_removed(broker, operator, name):
    rules = operator.allow(name, "read", topic=name)
    with broker.wire_as(name) as wire, broker.wire_as("owner") as owner:
        wire.send(fetch_request(topic=name, wait_ms=30_000), 12)
        operator.remove_acls(rules)
        assert owner.produce(batch(), topic=name).error_code == 0
        (row,) = wire.receive(core.FetchResponse, 12)[1].responses[0].partitions
    assert (row.error_code, bytes(row.records)) == (Code.TOPIC_AUTHORIZATION_FAILED, b"")
