"""Share consumers for tests. They work on ringlog and on Kafka."""

import copy
import secrets
import time

import confluent_kafka as ck

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import admin, share
from ringlog.storage.records.codec import encode_batch
from tests.features.kafka.members import await_coordinator
from tests.features.kafka.test_authorization import ask, codes_in
from tests.fixtures.waiting import until

ACCEPT = ck.AcknowledgeType.ACCEPT
RELEASE = ck.AcknowledgeType.RELEASE
REJECT = ck.AcknowledgeType.REJECT
RENEW = 4
RECORD_LIMIT = 1
GROUP_RESOURCE = 32
OFFSET_RESET = "share.auto.offset.reset"


def fill(wire, count, topic="t", partition=0, value_bytes=0):
    """Append one batch."""
    values = [(b"%d" % n).ljust(value_bytes) for n in range(count)]
    data = encode_batch(values, timestamps=int(time.time() * 1000))
    until(lambda: not wire.produce(data, topic=topic, partition=partition).error_code)


def alter(wire, group, values):
    """Change a group's settings, and return the error codes."""
    rows = [admin.IncrementalAlterConfigsRequestAlterableConfig(k, 0, v) for k, v in values.items()]
    resource = admin.IncrementalAlterConfigsRequestAlterConfigsResource(GROUP_RESOURCE, group, rows)
    return codes_in(ask(wire, admin.IncrementalAlterConfigsRequest([resource])))


def configure(wire, group="g", start="earliest", lock_ms=60_000):
    values = {OFFSET_RESET: start, "share.record.lock.duration.ms": str(lock_ms)}
    # The first request creates `__groups`. If that times out, clients retry.
    while (codes := alter(wire, group, values)) == {Code.REQUEST_TIMED_OUT}:
        pass
    assert not codes, codes
    until(lambda: offset_reset(wire, group) == start)


def offset_reset(wire, group="g"):
    return setting(wire, group, OFFSET_RESET)


def setting(wire, group, name):
    resource = admin.DescribeConfigsResource(GROUP_RESOURCE, group, [name])
    (result,) = ask(wire, admin.DescribeConfigsRequest([resource])).results
    return result.configs[0].value


def start_offset(wire, group="g", partition=0):
    """Return the first unfinished offset of a partition of the group's only topic, or None."""
    row = _progress(wire, group, partition)
    return row and row.start_offset


def lag(wire, group="g", partition=0):
    return _progress(wire, group, partition).lag


def _progress(wire, group, partition):
    asked = share.DescribeShareGroupOffsetsRequestGroup(group, None)
    topics = ask(wire, share.DescribeShareGroupOffsetsRequest([asked])).groups[0].topics
    rows = (row for topic in topics for row in topic.partitions)
    return next((row for row in rows if row.partition_index == partition), None)


def read(address, is_done, group="g", topic="t", failures=None):
    """Return the (offset, delivery count) pairs that librdkafka reads until `is_done(pairs)`.

    It accepts each delivery, unless `failures` has another type for its pair.
    """
    settings = {
        "bootstrap.servers": address,
        "group.id": group,
        "share.acknowledgement.mode": "explicit",
        "fetch.wait.max.ms": 50,
    }
    seen = []

    def work():
        for record in consumer.poll(0.1):
            assert not record.error()
            seen.append((record.offset(), record.delivery_count()))
            consumer.acknowledge(record, (failures or {}).get(seen[-1], ACCEPT))
        assert not any(consumer.commit_sync().values())
        return is_done(seen)

    with ck.ShareConsumer(settings) as consumer:
        consumer.subscribe([topic])
        until(work, lambda: seen)
    return seen


def drain(address, wire, end, group="g", **options):
    """Like `read`, until the group has finished the offsets below `end`."""
    return read(address, lambda _: start_offset(wire, group) == end, group, **options)


class ShareMember:
    """A member that sends single requests for one partition. `epoch` is that of its session."""

    def __init__(self, wire, group="g", topic="t", partition=0):
        self.wire = wire
        self.group = group
        self.topic = topic
        self.partition = partition
        self.member_id = secrets.token_hex(11)
        self.member_epoch = 0
        self.epoch = 0
        self.response = None
        await_coordinator(wire, group)
        self.topic_id = until(self.heartbeat)[0].topic_id

    def at(self, wire, partition=0):
        """Return this member with a new session, for the leader of a partition."""
        other = copy.copy(self)
        other.wire = wire
        other.partition = partition
        other.epoch = 0
        return other

    def heartbeat(self):
        """Join or stay in the group, and return the assignment if one is sent."""
        request = share.ShareGroupHeartbeatRequest(
            self.group, self.member_id, self.member_epoch, None, [self.topic]
        )
        response = ask(self.wire, request)
        self.member_epoch = response.member_epoch
        return response.assignment and response.assignment.topic_partitions

    def fetch(self, max_records=500, accept=(), **fields):
        """Accept a range of offsets, and return the acquired (offset, delivery count) pairs."""
        self.start_fetch(max_records, accept=accept, **fields)
        return self.finish_fetch()

    def start_fetch(self, max_records=500, wait_ms=50, accept=(), kind=ACCEPT, **fields):
        batch = share.ShareFetchRequestAcknowledgementBatch
        acks = [batch(accept[0], accept[-1], [int(kind)])] if accept else []
        row = share.FetchPartition(self.partition, acknowledgement_batches=acks)
        topics = [share.FetchTopic(self.topic_id, [row])]
        request = share.ShareFetchRequest(
            self.group,
            self.member_id,
            self.epoch,
            wait_ms,
            max_records=max_records,
            batch_size=500,
            topics=topics,
            **fields,
        )
        self.wire.send(request, 2)

    def finish_fetch(self):
        _, self.response = self.wire.receive(share.ShareFetchResponse, 2)
        assert not self.response.error_code, self.response
        self.epoch += 1
        return [
            (offset, one.delivery_count)
            for topic in self.response.responses
            for row in topic.partitions
            for one in row.acquired_records
            for offset in range(one.first_offset, one.last_offset + 1)
        ]

    def take(self, count):
        """Fetch until at least `count` records are acquired."""
        found = []
        until(lambda: found.extend(self.fetch()) or len(found) >= count, lambda: self.response)
        return sorted(found)

    def ack(self, first, last=None, kind=ACCEPT, renews=True):
        """Acknowledge a record or a range, and return the error codes."""
        batch = share.ShareAcknowledgeRequestAcknowledgementBatch(first, last or first, [int(kind)])
        row = share.AcknowledgePartition(self.partition, [batch])
        topics = [share.AcknowledgeTopic(self.topic_id, [row])]
        request = share.ShareAcknowledgeRequest(
            self.group, self.member_id, self.epoch, renews and int(kind) == RENEW, topics
        )
        self.response = response = ask(self.wire, request)
        if not response.error_code:
            self.epoch += 1
        return codes_in(response)

    def close_session(self):
        request = share.ShareAcknowledgeRequest(self.group, self.member_id, -1)
        assert not codes_in(ask(self.wire, request))

    def leave(self):
        request = share.ShareGroupHeartbeatRequest(self.group, self.member_id, -1, None, None)
        assert not codes_in(ask(self.wire, request))


def leave_one_unfinished(wire, existing=0):
    """Fill `t` to three records. Return a member of `g` that holds offset 1, the last one open."""
    fill(wire, 3 - existing)
    configure(wire)
    member = ShareMember(wire)
    member.take(3)
    assert not member.ack(0) | member.ack(2)
    return member
