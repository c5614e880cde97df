"""Tests for `ProducerAgent` on a network client without sockets."""

import logging
import random
from collections.abc import Callable
from unittest import mock

import pytest

from ringlog.client.errors import (
    BatchTooLarge,
    BrokerError,
    ClientClosed,
    DeadlineExceeded,
    DeliveryExpired,
    DeliveryUnknown,
    DiskFull,
    InvalidTimestamp,
    PartitionDamaged,
    UnknownTopic,
)
from ringlog.client.health import Health
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import ANY_BROKER, LEADER_CHECK_MS
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.producer.batching.accumulator import Accumulator, Record, Topic
from ringlog.client.producer.config import MIB, ProducerConfig
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.sending.io_driver import ProducerAgent
from ringlog.client.producer.sending.outage import PRODUCER_OUTAGE_EXPIRY_MS
from ringlog.client.producer.sending.partition_queue import MAX_EPOCH
from ringlog.client.protocol.messages import (
    ApiKey,
    InitProducerIdResponse,
    MetadataRequest,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.batch import read_header
from ringlog.storage.types import NO_TIMESTAMP
from tests.unit.client.session_world import Sent, SessionWorld

FIRST_LINE = (
    "failed to deliver 1 record(s) to t-0 (further failures are summarized each minute): "
    "at most nothing"
)


class World(SessionWorld):
    """A single-threaded agent with fake brokers and a fake clock."""

    def __init__(self, **settings: object) -> None:
        super().__init__()
        self.client = Client(ClientConfig(("a:1",)))
        self.client.network = self.session

        def post(fn: Callable[[int], None], after_ms: int = 0) -> None:
            fn(self.now_ms + after_ms)

        self.client.post = post  # type: ignore[method-assign]  # no thread
        config = ProducerConfig(**{"batch_size": 4, **settings})  # type: ignore[arg-type]  # by name
        self.topics = {"t": Topic("t", 2, [0, 1])}
        rng = random.Random(1)
        self.agent = ProducerAgent(self.client, config, self.topics, rng, lambda: 5_000)
        self.accumulator = Accumulator(
            owner=self.agent,
            on_opened=self.agent.on_opened,
            on_buffer_full=self.agent.on_buffer_full,
            is_io_thread=lambda: False,
            health=lambda: Health("ok", 0, "", ""),
            clock=lambda: self.now_ms,
            rng=rng,
            config=config,
        )
        self.agent.accumulator = self.accumulator
        self.ask(ANY_BROKER, MetadataRequest(["t"]))
        self.open("a:1")
        self.reply_metadata()

    def apply_effects(self) -> None:
        super().apply_effects()
        # Like the real event loop, repeat until there is nothing left to do.
        for _ in range(4 if hasattr(self, "agent") else 0):
            self.agent.tick(self.now_ms)
            super().apply_effects()

    def send(self, value: bytes = b"x", partition: int = 0) -> Delivery:
        record = Record(value, None, (), NO_TIMESTAMP, 20)
        delivery = self.accumulator.add(self.topics["t"], partition, record)
        self.apply_effects()
        return delivery

    def give_id(self) -> None:
        self.reply(self.take(ApiKey.INIT_PRODUCER_ID), InitProducerIdResponse(7, 0))

    def produced(self) -> Sent:
        sent = self.take(ApiKey.PRODUCE)
        assert isinstance(sent.body, ProduceRequest)
        return sent


def test_record_is_delivered_and_gets_an_offset() -> None:
    world = World()
    delivery = world.send()
    world.give_id()
    sent = world.produced()
    assert (sent.address, len(sent.frames)) == ("a:1", 1)
    held = world.accumulator.pool.used_bytes
    assert 0 < held < 200, "an encoded batch is charged its exact size"
    world.reply(sent, ProduceResponse([ProduceResult(9, 0)]))
    assert delivery.result(timeout=0).offset == 9
    assert world.accumulator.pool.used_bytes == 0
    assert not world.accumulator.live


def test_failure_is_logged_and_releases_buffer_space(caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    delivery = world.send()
    world.give_id()
    with caplog.at_level(logging.WARNING, "ringlog.client"):
        refused = ProduceResult(-1, 0, BatchTooLarge("at most nothing").info())
        world.reply(world.produced(), ProduceResponse([refused]))
    assert isinstance(delivery.exception(timeout=0), BatchTooLarge)
    assert FIRST_LINE in caplog.text
    assert world.accumulator.pool.used_bytes == 0


def test_repeated_failures_are_logged_once_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()
    world.send()
    world.give_id()
    refused = ProduceResult(-1, 0, BatchTooLarge("at most nothing").info())
    with caplog.at_level(logging.WARNING, "ringlog.client"):
        world.reply(world.produced(), ProduceResponse([refused]))
        for pause_ms in (0, 0, 59_000, 1_000, 0):
            world.now_ms += pause_ms
            delivery = world.send()
            world.reply(world.produced(), ProduceResponse([refused]))
            assert isinstance(delivery.exception(timeout=0), BatchTooLarge)
    more = "failed to deliver {} more record(s) to t; last error: at most nothing"
    assert caplog.messages == [FIRST_LINE, more.format(3)]
    assert world.agent.tick(world.now_ms + 59_000) == world.now_ms + 60_000
    world.agent.on_client_ended(ClientClosed("closed"))
    assert caplog.messages[2:] == [more.format(2)]


def test_split_batch_releases_its_space_with_its_last_part() -> None:
    world = World()
    deliveries = [world.send(value) for value in (b"a", b"b", b"c")]
    world.give_id()
    refused = ProduceResult(-1, 0, BatchTooLarge("at most 2").info())
    world.reply(world.produced(), ProduceResponse([refused]))
    world.reply(world.produced(), ProduceResponse([ProduceResult(0, 0)]))
    assert world.accumulator.live, "one half is still in flight"
    world.reply(world.produced(), ProduceResponse([ProduceResult(1, 0)]))
    assert [one.result(timeout=0).offset for one in deliveries] == [0, 1, 2]
    assert world.accumulator.pool.used_bytes == 0
    assert not world.accumulator.live


def test_added_partitions_are_discovered() -> None:
    world = World()
    world.leaders["t"] = [1, 1, -1]
    world.session.refresh(["t"], world.now_ms)
    world.apply_effects()
    world.wait(100)
    world.reply_metadata()
    topic = world.topics["t"]
    assert (topic.partitions, list(topic.available)) == (3, [0, 1])
    assert world.agent.max_message_bytes == 1000


def test_deleted_topic_is_looked_up_again_by_the_next_send() -> None:
    world = World()
    world.accumulator.sticky["t"] = world.send().batch
    world.session.metadata.forget("t")
    world.session.metadata_responses += 1
    world.apply_effects()
    assert world.topics == {}
    assert world.accumulator.sticky == {}


def test_acks_0_delivery_completes_when_the_leader_accepts_it() -> None:
    world = World(acks=0)
    delivery = world.send()
    world.give_id()
    assert not delivery.done()
    world.reply(world.produced(), ProduceResponse([ProduceResult(-1, 0)]))
    assert delivery.result(timeout=0).offset == -1
    assert repr(delivery) == "<Delivery to t-0: accepted by the leader, storage unconfirmed>"


def test_acks_0_without_idempotence_does_not_retry_a_lost_request() -> None:
    world = World(acks=0, enable_idempotence=False)
    delivery = world.send()
    world.lose("a:1")
    assert isinstance(delivery.exception(timeout=0), DeliveryUnknown)


def test_congestion_is_detected_through_a_buffering_proxy() -> None:
    world = World(delivery_timeout_ms=8_000, batch_size=1, acks=0)
    world.leaders["t"], world.epoch = [1, 1], 2
    world.session.refresh(["t"], world.now_ms)
    world.apply_effects()
    world.wait(100)
    world.reply_metadata()
    world.session._pool.connection("a:1").max_message_bytes = 64 * MIB
    world.send(bytes(MIB))
    world.give_id()
    first = world.produced()
    world.wait(1)
    sent = [world.send(bytes(MIB))]
    world.wait(1_000)
    sent += [world.send(bytes(MIB), partition=1), world.send(bytes(MIB))]
    world.wait(4_000)
    world.apply_effects()
    assert "behind earlier requests to broker 1" in health_of(world, sent[1]).why
    world.reply(first, ProduceResponse([ProduceResult(-1, 0)]))
    young = world.send()
    world.wait(3_000)
    world.apply_effects()
    assert isinstance(sent[0].exception(timeout=0), DeliveryUnknown)
    for old in sent[1:]:
        assert "faster than the connection" in str(old.exception(timeout=0))
        assert isinstance(old.exception(timeout=0), DeliveryExpired), "it was never sent"
    assert young.batch.outstanding


def health_of(world: World, delivery: Delivery) -> Health:
    return world.agent.health([delivery.batch], world.now_ms, 0)


def test_stopping_the_client_fails_all_deliveries() -> None:
    world = World()
    deliveries = [world.send(), world.send(partition=1)]
    world.agent.on_client_ended(ClientClosed("closed"))
    assert all(isinstance(one.exception(timeout=0), ClientClosed) for one in deliveries)
    assert world.accumulator.pool.used_bytes == 0


def health(world: World) -> Health:
    return world.agent.health(list(world.accumulator.live), world.now_ms, 0)


def test_failed_delivery_is_reported_until_another_succeeds() -> None:
    """A web server checks the health between requests, when nothing is pending."""
    world = World(delivery_timeout_ms=3_000)
    begun_ms = world.now_ms
    first = world.send()
    world.give_id()
    world.lose("a:1")
    for _ in range(2):
        pass_time(world, world.now_ms + 4_000, "a:1")
        assert first.done()
        assert not world.accumulator.live
        found = health(world)
        assert (found.state, found.since_ms) == ("waiting", begun_ms)
        assert "t-0: " in found.why
        assert found.hint
        first = world.send()
    assert health(world).state == "waiting", "a new send does not end the outage"
    world.leaders["t"], world.epoch = [2, 2], 2
    pass_time(world, world.now_ms + 2_000, "a:1")
    world.reply(world.produced(), ProduceResponse([ProduceResult(1, 0)]))
    assert first.done()
    assert health(world) == Health("ok", world.now_ms, "", "")


def test_success_ends_the_outage_of_its_partition() -> None:
    world = World()
    world.send()
    world.give_id()
    outage = world.agent._sender.queues["t", 0].outage
    outage.record_failure(Health("waiting", world.now_ms, "away", ""), world.now_ms)
    world.reply(world.produced(), ProduceResponse([ProduceResult(0, 0)]))
    assert outage.recent_failure(world.now_ms) is None


@pytest.mark.parametrize("others_get_through", [False, True])
def test_since_ms_is_the_start_of_the_outage(*, others_get_through: bool) -> None:
    world = World(delivery_timeout_ms=3_000)
    begun_ms, first = world.now_ms, world.send()
    world.give_id()
    world.leaders["t"], world.epoch = [1, 1], 2
    world.lose("a:1")
    pass_time(world, world.now_ms + 4_000, "a:1")
    assert first.done()
    if others_get_through:
        world.agent._outage.end()
    partition = 0 if others_get_through else 1
    second = world.send(partition=partition)
    pass_time(world, world.now_ms + 2_000, "a:1")
    assert not second.done()
    found = health(world)
    assert (found.state, found.since_ms, found.why[:3]) == ("waiting", begun_ms, f"t-{partition}")


def test_failure_is_forgotten_after_a_minute() -> None:
    """Otherwise an application that gets no traffic while unhealthy would never recover."""
    world = World(delivery_timeout_ms=3_000)
    world.send()
    world.give_id()
    world.lose("a:1")
    pass_time(world, world.now_ms + 4_000, "a:1")
    assert health(world).state == "waiting"
    world.now_ms += PRODUCER_OUTAGE_EXPIRY_MS
    assert health(world).state == "ok"


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (PartitionDamaged("the log is damaged"), "stuck"),
        (InvalidTimestamp("it is of tomorrow"), "ok"),
    ],
)
def test_errors_caused_by_one_record_do_not_affect_health(error: BrokerError, state: str) -> None:
    world = World()
    delivery = world.send()
    world.give_id()
    world.reply(world.produced(), ProduceResponse([ProduceResult(-1, 0, error.info())]))
    assert delivery.done()
    assert health(world).state == state


def test_full_disk_stays_stuck_after_the_delivery_expires() -> None:
    world = World(delivery_timeout_ms=3_000)
    delivery = world.send()
    world.give_id()
    full = ProduceResponse([ProduceResult(-1, 0, DiskFull("no room", hint="make some").info())])
    world.reply(world.produced(), full)
    with pytest.raises(DeadlineExceeded) as waited:
        delivery.result(0)
    assert type(waited.value) is DeadlineExceeded, "only the wait timed out"
    world.now_ms += 3_000
    world.apply_effects()
    with pytest.raises(DeliveryExpired, match="no room"):
        delivery.result(0)
    found = health(world)
    assert (found.state, found.why, found.hint) == ("stuck", "t-0: no room", "make some")


def serve(world: World, *, dead: str = "") -> None:
    """Accept or refuse connections and respond to metadata requests immediately."""
    for address in list(world.opening):
        if address == dead:
            world.fail(address)
        else:
            world.open(address)
    while any(sent.api is ApiKey.METADATA for sent in world.inbox):
        world.reply_metadata()


def pass_time(world: World, until_ms: int, dead: str) -> None:
    while world.now_ms < until_ms and not any(s.api is ApiKey.PRODUCE for s in world.inbox):
        serve(world, dead=dead)
        due_ms = world.agent.tick(world.now_ms)
        world.wait(1 if due_ms is None else max(1, min(due_ms - world.now_ms, 5)))
        world.apply_effects()


@pytest.mark.parametrize("election_ms", [20, 150, 1_000, 2_000])
def test_failover_takes_the_election_plus_one_metadata_interval(
    election_ms: int,
) -> None:
    waited = []
    for seed in range(12):
        world = World()
        world.session._requests._rng.seed(seed)
        world.session._refresher._rng.seed(seed)
        first = world.send()
        world.give_id()
        world.reply(world.produced(), ProduceResponse([ProduceResult(0, 0)]))
        assert first.done()
        under_way = [world.send() for _ in range(12)]
        lost = [sent for sent in world.inbox if sent.api is ApiKey.PRODUCE]
        world.lose("a:1")
        assert lost
        pass_time(world, world.now_ms + election_ms, "a:1")
        assert not any(sent.api is ApiKey.PRODUCE for sent in world.inbox)
        world.leaders["t"], world.epoch = [2, 2], 2
        elected_ms = world.now_ms
        pass_time(world, elected_ms + 5_000, "a:1")
        sent = world.produced()
        assert sent.address == "b:2"
        waited.append(world.now_ms - elected_ms)
        count = len(sent.frames)
        world.reply(sent, ProduceResponse([ProduceResult(1 + n, 0) for n in range(count)]))
        assert under_way[0].done()
    # Metadata requests are 50 to 100 ms apart, and the loop above adds up to 5 ms at each end.
    assert max(waited) <= 110
    assert sum(waited) / len(waited) <= 75


def test_hung_leader_is_abandoned_once_a_new_one_is_known() -> None:
    world = World()
    world.send()
    world.give_id()
    world.reply(world.produced(), ProduceResponse([ProduceResult(0, 0)]))
    delivery = world.send()
    silent = world.produced()
    assert silent.address == "a:1"
    world.leaders["t"], world.epoch = [2, 2], 2
    began_ms = world.now_ms
    while not any(sent.api is ApiKey.PRODUCE for sent in world.inbox):
        serve(world)
        world.wait(5)
        world.apply_effects()
        assert world.now_ms - began_ms < 5_000
    assert LEADER_CHECK_MS <= world.now_ms - began_ms <= LEADER_CHECK_MS + 150
    sent = world.produced()
    assert sent.address == "b:2"
    world.reply(sent, ProduceResponse([ProduceResult(1, 0)]))
    assert delivery.result(0).offset == 1
    world.reply(silent, ProduceResponse([ProduceResult(9, 0)]))
    assert delivery.result(0).offset == 1, "the late response is ignored"


@pytest.mark.parametrize(("mib", "timeout_ms"), [(0, 30_000), (2, 90_000), (8, 120_000)])
def test_large_request_gets_a_longer_timeout_within_its_deadline(mib: int, timeout_ms: int) -> None:
    world = World()
    world.apply_effects()
    world.session._pool.connection("a:1").max_message_bytes = 64 * MIB
    delivery = world.send(bytes(mib << 20))
    world.give_id()
    assert delivery.batch.request is not None
    assert delivery.batch.request.timeout_ms == timeout_ms


def send_topic_metadata(world: World, error: BrokerError | None) -> None:
    world.topic_errors = {} if error is None else {"t": error}
    world.ask(ANY_BROKER, MetadataRequest(["t"]))
    world.reply_metadata()
    if error is None:
        world.topics["t"] = Topic("t", 2, [0, 1])


@pytest.mark.parametrize(("epoch", "then"), [(0, (7, 1)), (MAX_EPOCH, (8, 0))])
def test_deleted_topic_is_forgotten_without_reusing_sequence_numbers(
    epoch: int, then: tuple[int, int]
) -> None:
    world = World()
    world.send()
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), InitProducerIdResponse(7, epoch))
    world.reply(world.produced(), ProduceResponse([ProduceResult(0, 0)]))
    send_topic_metadata(world, UnknownTopic("gone"))
    assert not world.agent._sender.queues
    send_topic_metadata(world, None)  # stale metadata: the log still knows the producer
    world.send()
    if epoch == MAX_EPOCH:
        world.reply(world.take(ApiKey.INIT_PRODUCER_ID), InitProducerIdResponse(8, 0))
    header = read_header(world.produced().frames[0])
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (*then, 0)


def test_in_flight_batch_for_a_deleted_topic_completes() -> None:
    world = World()
    delivery = world.send()
    world.give_id()
    sent = world.produced()
    send_topic_metadata(world, UnknownTopic("gone"))
    world.session.metadata_responses += 1  # in the same iteration as the produce response
    world.reply(sent, ProduceResponse([ProduceResult(-1, 0, UnknownTopic("gone").info())]))
    assert isinstance(delivery.exception(timeout=0), UnknownTopic)


def make_idle() -> World:
    """Write to topic "t", then receive metadata for another topic so that "t" is idle."""
    world = World()
    world.send()
    world.give_id()
    world.reply(world.produced(), ProduceResponse([ProduceResult(0, 0)]))
    send_other_metadata(world)
    return world


def send_other_metadata(world: World) -> None:
    world.leaders["u"] = [1]
    world.ask(ANY_BROKER, MetadataRequest(["u"]))
    world.reply_metadata()


def test_metadata_response_does_no_work_for_idle_topics() -> None:
    world = make_idle()
    with mock.patch.object(MetadataCache, "topic", wraps=world.session.metadata.topic) as asked:
        send_other_metadata(world)
    assert {call.args for call in asked.call_args_list} == {("u",)}


def test_idle_queue_is_removed_with_its_topic() -> None:
    world = make_idle()
    send_topic_metadata(world, UnknownTopic("gone"))
    assert (world.agent._sender.queues, world.topics) == ({}, {})
