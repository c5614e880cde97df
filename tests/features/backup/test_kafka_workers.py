"""Kafka consumers that join during a restore wait for it, and then handle each record once."""

from contextlib import ExitStack, closing

import confluent_kafka as kafka
import pytest

from ringlog.broker.kafka import codec
from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.groups.consumer_protocol import encode_subscription
from ringlog.broker.kafka.messages import groups
from ringlog.client import Admin, BatchProducer
from ringlog.client.protocol.mirror import IMPORT_SOURCE, RESTORE_ORIGIN
from tests.features.kafka.members import CLASSIC, COOPERATIVE, KIP_848, await_coordinator, commit
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.waiting import until

PROTOCOLS = {
    "eager": [CLASSIC] * 3,
    "cooperative": [COOPERATIVE] * 3,
    "KIP-848": [KIP_848] * 3,
    "mixed": [CLASSIC, KIP_848, CLASSIC],
}
WAITING = [("t", partition, offset) for partition in range(4) for offset in range(20, 30)]


class Workers(ExitStack):
    """The consumers of one group, which commit automatically, and what they have handled."""

    def __init__(self, broker):
        super().__init__()
        self.handled = []
        self._admin = self.enter_context(Admin(broker.address))
        self._address = broker.address
        self._kafka_address = broker.kafka
        self._consumers = []

    def join(self, protocol):
        settings = {"bootstrap.servers": self._kafka_address, "group.id": "g"} | protocol
        consumer = kafka.Consumer(settings | {"auto.offset.reset": "earliest"})
        self._consumers.append(self.enter_context(closing(consumer)))
        consumer.subscribe(["t", "open"])
        self.poll_until(self._is_stable)

    def poll_until(self, condition):
        def holds():
            for consumer in self._consumers:
                for message in consumer.consume(100, 0.02):
                    assert message.error() is None
                    self.handled.append((message.topic(), message.partition(), message.offset()))
            return condition()

        until(holds, lambda: self.handled)

    def assigned(self, topic):
        """The number of the topic's partitions that each consumer has."""
        return [sum(row.topic == topic for row in one.assignment()) for one in self._consumers]

    def _is_stable(self):
        found = [(one.state, one.members) for one in self._admin.list_groups()]
        return found == [("stable", len(self._consumers))] and sum(self.assigned("open")) == 6

    def finish(self):
        """Wait for the waiting records, and until a member that repeats some would have shown."""
        self.poll_until(lambda: set(WAITING) <= set(self.handled))
        ends = [("t", partition, 30) for partition in range(4)]
        with BatchProducer(self._address) as producer:
            for partition in range(4):
                producer.send("t", b"new", partition=partition)
        self.poll_until(lambda: set(ends) <= set(self.handled))
        assert sorted(one for one in self.handled if one[0] == "t") == sorted(WAITING + ends)


def back_up_half_finished_work(site):
    with site.source(KafkaBroker) as old, old.wire() as wire, BatchProducer(old.address) as out:
        old.create_topic("t", 4)
        for number in range(120):
            out.send("t", b"order", partition=number % 4)
        out.flush()
        await_coordinator(wire)
        for partition in range(4):
            until(lambda partition=partition: commit(wire, 20, partition=partition) == Code.NONE)
        site.now(old)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_members_that_join_during_the_hold_handle_each_record_once(site, monkeypatch, protocol):
    monkeypatch.setattr("ringlog.broker.kafka.groups.consumer.HEARTBEAT_INTERVAL_MS", 100)
    back_up_half_finished_work(site)
    pack = site.packs()[0]
    away = pack.rename(site.folder / "pack")
    with site.target(kind=KafkaBroker) as new, Workers(new) as workers:
        site.restore(new, code=6)
        new.create_topic("open", 6)
        for settings in PROTOCOLS[protocol]:
            workers.join(settings)
        with BatchProducer(new.address) as producer:
            producer.send("open", b"not held up", partition=0)
        workers.poll_until(lambda: workers.handled)
        assert workers.handled == [("open", 0, 0)]
        assert workers.assigned("t") == [0, 0, 0]
        away.rename(pack)
        site.restore(new)
        workers.finish()


class BareMember:
    """The only member of a classic group. It assigns itself the topics `t` and `open`."""

    def __init__(self, assignor):
        self._assignor = assignor
        self._id = ""
        self._generation = -1

    def join(self, wire):
        """Return the topics that the coordinator leaves in the assignment."""
        await_coordinator(wire)
        offer = groups.JoinGroupRequestProtocol(self._assignor, encode_subscription(["t", "open"]))
        request = groups.JoinGroupRequest(
            "g", 60_000, member_id=self._id, protocol_type="consumer", protocols=[offer]
        )
        joined = wire.ask(request, groups.JoinGroupResponse, 3)
        self._id, self._generation = joined.member_id, joined.generation_id
        rows = [groups.ConsumerProtocolAssignmentTopicPartition(one, [0]) for one in ("t", "open")]
        data = b"\0\3" + codec.encode(groups.ConsumerProtocolAssignment(rows, b"user data"), 3)
        own = groups.SyncGroupRequestAssignment(self._id, data)
        request = groups.SyncGroupRequest("g", self._generation, self._id, assignments=[own])
        data = wire.ask(request, groups.SyncGroupResponse).assignment
        found = codec.decode(groups.ConsumerProtocolAssignment, 3, data[2:])
        assert (data[:2], found.user_data) == (b"\0\3", b"user data")
        return [row.topic for row in found.assigned_partitions]

    def heartbeat(self, wire):
        request = groups.HeartbeatRequest("g", self._generation, self._id)
        return wire.ask(request, groups.HeartbeatResponse).error_code


def set_closed(broker, is_closed):
    with Admin(broker.address) as admin:
        admin.alter_topic(
            "t", {IMPORT_SOURCE: RESTORE_ORIGIN + "1" if is_closed else None}, accept_loss=True
        )


@pytest.fixture
def start(tmp_path):
    with KafkaBroker(tmp_path) as broker:
        broker.create_topic("t")
        broker.create_topic("open")
    return lambda: KafkaBroker(tmp_path)


@pytest.mark.parametrize("asks_while_closed", [False, True])
def test_a_new_coordinator_gives_back_a_withheld_topic(start, asks_while_closed):
    member = BareMember("range")
    with start() as broker, broker.wire() as wire:
        set_closed(broker, True)
        assert member.join(wire) == ["open"]
    with start() as broker, broker.wire() as wire:
        await_coordinator(wire)
        if asks_while_closed:
            assert member.heartbeat(wire) == Code.NONE
        set_closed(broker, False)
        assert member.heartbeat(wire) == Code.REBALANCE_IN_PROGRESS
        assert member.join(wire) == ["t", "open"]
        assert member.heartbeat(wire) == Code.NONE


def test_an_unknown_assignor_keeps_its_assignment_and_waits_for_offsets(start):
    with start() as broker, broker.wire() as wire:
        set_closed(broker, True)
        assert BareMember("stream").join(wire) == ["t", "open"]
        request = groups.OffsetFetchRequest("g", [groups.OffsetFetchRequestTopic("t", [0])])
        code = wire.ask(request, groups.OffsetFetchResponse, 7).error_code
        assert code == Code.COORDINATOR_LOAD_IN_PROGRESS


def test_a_member_that_had_the_topic_before_it_closed_keeps_it(start):
    member = BareMember("cooperative-sticky")
    with start() as broker, broker.wire() as wire:
        assert member.join(wire) == ["t", "open"]
        set_closed(broker, True)
        assert member.join(wire) == ["t", "open"]  # and so the restore still waits for it
