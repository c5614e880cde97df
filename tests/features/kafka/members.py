"""Group members: real librdkafka consumers, and bare ones that send one request at a time."""

import confluent_kafka as ck

from ringlog.broker.kafka.messages import groups
from tests.fixtures.waiting import until

CLASSIC = {"heartbeat.interval.ms": 100}
COOPERATIVE = CLASSIC | {"partition.assignment.strategy": "cooperative-sticky"}
KIP_848 = {"group.protocol": "consumer"}


class Member:
    """A consumer that commits each record, and notes what it is given and what is taken."""

    def __init__(self, address, settings, group="g", topic="t"):
        fixed = {"auto.offset.reset": "earliest", "enable.auto.commit": False}
        self.consumer = ck.Consumer(
            {"bootstrap.servers": address, "group.id": group, "fetch.wait.max.ms": 50}
            | fixed
            | settings
        )
        self.owned, self.revoked, self.values = set(), [], []
        self.consumer.subscribe([topic], on_assign=self._assigned, on_revoke=self._revoked)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.consumer.close()

    def _assigned(self, _consumer, partitions):
        self.owned |= {row.partition for row in partitions}

    def _revoked(self, _consumer, partitions):
        self.revoked += [row.partition for row in partitions]
        self.owned -= {row.partition for row in partitions}

    def poll(self):
        for message in self.consumer.consume(100, 0.02):
            assert message.error() is None
            self.values.append(message.value())
            self.consumer.commit(message, asynchronous=False)


def poll_until(members, condition):
    """Poll all members until `condition` holds. No partition may ever have two owners."""

    def holds():
        for member in members:
            member.poll()
            owned = [number for one in members for number in one.owned]
            assert len(owned) == len(set(owned))
        return condition()

    until(holds, lambda: [(one.owned, len(one.values)) for one in members])


def find_coordinator(wire, group="g"):
    """Return the id of the group's coordinator. Without one, the broker names itself."""

    def found():
        request = groups.FindCoordinatorRequest(coordinator_keys=[group])
        (row,) = wire.ask(request, groups.FindCoordinatorResponse).coordinators
        return row.error_code == 0 and row

    return until(found).node_id


def await_coordinator(wire, group="g"):
    """Wait until the broker of `wire` serves the group."""
    find_coordinator(wire, group)
    until(lambda: fetch_offsets(wire, group=group).error_code == 0)


def commit(wire, offset, *, member="", epoch=-1, partition=0, metadata=None, group="g"):
    """Commit one offset in topic `t`, and return the error code."""
    row = groups.OffsetCommitRequestPartition(partition, offset, committed_metadata=metadata)
    topics = [groups.OffsetCommitRequestTopic("t", [row])]
    request = groups.OffsetCommitRequest(group, epoch, member, topics=topics)
    return wire.ask(request, groups.OffsetCommitResponse).topics[0].partitions[0].error_code


def fetch_offsets(wire, group="g"):
    return wire.ask(groups.OffsetFetchRequest(group), groups.OffsetFetchResponse, 7)


def offsets(wire, group="g"):
    """Return the committed offsets by partition."""
    response = fetch_offsets(wire, group)
    assert response.error_code == 0
    rows = [row for topic in response.topics for row in topic.partitions]
    return {row.partition_index: row.committed_offset for row in rows}


def describe(wire, group="g"):
    return wire.ask(groups.DescribeGroupsRequest([group]), groups.DescribeGroupsResponse).groups[0]


class ClassicMember:
    """A member of the classic group `g`. Methods that start with `send` do not wait."""

    def __init__(self, wire, instance=None, session_ms=60_000, rebalance_ms=60_000):
        self.wire, self.instance, self.timeouts = wire, instance, (session_ms, rebalance_ms)
        self.id, self.generation = "", -1

    def send_join(self, protocols=("p",), metadata=b"m"):
        rows = [groups.JoinGroupRequestProtocol(name, metadata) for name in protocols]

        def request():
            return groups.JoinGroupRequest("g", *self.timeouts, self.id, self.instance, "x", rows)

        if not self.id and not self.instance:
            offer = self.wire.ask(request(), groups.JoinGroupResponse)
            assert offer.error_code == 79
            self.id = offer.member_id
        self.wire.send(request(), 9)

    def joined(self):
        response = self.wire.receive(groups.JoinGroupResponse, 9)[1]
        if response.error_code == 0:
            self.id, self.generation = response.member_id, response.generation_id
        return response

    def join(self, **options):
        self.send_join(**options)
        return self.joined()

    def send_sync(self, assignments=None):
        rows = [groups.SyncGroupRequestAssignment(*row) for row in (assignments or {}).items()]
        request = groups.SyncGroupRequest("g", self.generation, self.id, assignments=rows)
        self.wire.send(request, 5)

    def synced(self):
        return self.wire.receive(groups.SyncGroupResponse, 5)[1]

    def sync(self, assignments=None):
        self.send_sync(assignments)
        return self.synced()

    def heartbeat(self):
        request = groups.HeartbeatRequest("g", self.generation, self.id, self.instance)
        return self.wire.ask(request, groups.HeartbeatResponse).error_code

    def commit(self, offset):
        return commit(self.wire, offset, member=self.id, epoch=self.generation)


def form_pair(leader, follower):
    """Bring two classic members into one generation, with the assignments b"1" and b"2"."""
    leader.join()
    follower.send_join()
    until(lambda: leader.heartbeat() == 27)
    assert leader.join().leader == follower.joined().leader == leader.id
    follower.send_sync()
    assert leader.sync({leader.id: b"1", follower.id: b"2"}).assignment == b"1"
    assert follower.synced().assignment == b"2"


class ConsumerMember:
    """A KIP-848 member of group `g`, which reports its partitions only in `acknowledge`."""

    def __init__(self, wire, member_id):
        self.wire, self.id, self.epoch, self.assignment = wire, member_id, 0, []

    def heartbeat(self, **fields):
        fields = {"member_epoch": self.epoch} | fields
        request = groups.ConsumerGroupHeartbeatRequest("g", self.id, **fields)
        response = self.wire.ask(request, groups.ConsumerGroupHeartbeatResponse)
        if response.error_code == 0:
            self.epoch = response.member_epoch
        if response.assignment is not None:
            self.assignment = response.assignment.topic_partitions
        return response

    def join(self, **fields):
        defaults = {"rebalance_timeout_ms": 60_000, "subscribed_topic_names": ["t"]}
        return self.heartbeat(**defaults | fields)

    def acknowledge(self):
        kind = groups.ConsumerGroupHeartbeatRequestTopicPartitions
        rows = [kind(row.topic_id, row.partitions) for row in self.assignment]
        return self.heartbeat(topic_partitions=rows)

    @property
    def partitions(self):
        return [number for row in self.assignment for number in row.partitions]

    def await_partitions(self, count):
        until(lambda: self.heartbeat().error_code == 0 and len(self.partitions) == count)
