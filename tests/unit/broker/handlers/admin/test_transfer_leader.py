"""TransferLeader: valid targets, redirects and timeouts."""

from collections.abc import Callable

import pytest

from ringlog.broker.handlers.admin.transfer_leader import (
    POLL_MS,
    TRANSFER_TIMEOUT_MS,
    TransferLeaderHandler,
)
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus
from ringlog.client.errors import (
    BrokerError,
    Busy,
    DiskFull,
    ErrorInfo,
    InvalidRequest,
    LeaderNotAvailable,
    NotLeader,
    PartitionDamaged,
    RequestTimedOut,
    UnknownTopic,
)
from ringlog.client.protocol import messages as m
from ringlog.registry.model import Assignment, BrokerInfo, TopicInfo, TopicState
from tests.unit.broker.core_bench import Bench, FakeReply

TOPIC = TopicInfo("t", b"u" * 16, TopicState.ONLINE, {}, (Assignment((1, 2, 3)),), created_ms=0)
CANNOT = "broker {} cannot lead partition t-0 now: "
BROKERS = [
    BrokerInfo(broker_id, f"127.0.0.1:{5000 + broker_id}", directory_id=f"directory-{broker_id}")
    for broker_id in (1, 2)
]


class Led:
    """A fake partition that is led locally until the test sets an error for it."""

    def __init__(self) -> None:
        self.elsewhere: BrokerError | None = None
        self.refusal: BrokerError | None = None
        self.asked: list[str] = []
        self.is_transferring = False
        self.missing = 0

    def find(self, topic: str, topic_uuid: bytes, partition: int) -> Led:
        assert (topic, topic_uuid, partition) == ("t", TOPIC.topic_uuid, 0)
        if self.elsewhere is not None:
            raise self.elsewhere
        return self

    def transfer(self, directory: str) -> None:
        if self.refusal is not None:
            raise self.refusal
        self.asked.append(directory)
        self.is_transferring = True

    def lag_of(self, directory: str) -> int:
        assert directory in self.asked
        return self.missing


class World:
    """Broker 1's handler with a fake clock."""

    def __init__(self) -> None:
        self.runtime = Bench()
        self.led = Led()
        self.full: dict[int, ErrorInfo] = {}
        self.rows: dict[int, ReplicaState] = {}
        self._handler = TransferLeaderHandler(
            self.runtime,
            1,
            self.led.find,
            topics=lambda: {"t": TOPIC},
            brokers=lambda: BROKERS,
            full=lambda: self.full,
            states_of=lambda _topic_uuid: {0: self.rows},
        )

    def ask(self, broker_id: int) -> FakeReply:
        reply = FakeReply()
        request = m.TransferLeaderRequest("t", TOPIC.topic_uuid, 0, broker_id, 30_000)
        self._handler.handle(request, [], reply, 0)
        return reply

    def pass_time(self, ms: int) -> None:
        self.runtime.advance(ms)


@pytest.fixture
def world() -> World:
    return World()


def test_transfer_to_the_current_leader_succeeds_without_a_transfer(world: World) -> None:
    assert world.ask(1).result(m.Done) == m.Done()
    assert world.led.asked == []


def test_client_is_redirected_once_there_is_a_new_leader(world: World) -> None:
    reply = world.ask(2)
    assert world.led.asked == ["directory-2"]
    world.pass_time(3 * POLL_MS)
    assert not reply.done
    world.led.elsewhere = Busy("neither led here nor elsewhere")
    world.pass_time(3 * POLL_MS)
    assert not reply.done
    world.led.elsewhere = NotLeader("led by broker 2", broker_id=2, endpoint="127.0.0.1:5002")
    world.pass_time(POLL_MS)
    with pytest.raises(NotLeader) as reported:
        reply.result(m.Done)
    assert reported.value.broker_id == 2


def test_client_must_look_up_the_leader_if_the_broker_does_not_know_it(world: World) -> None:
    reply = world.ask(2)
    world.led.elsewhere = LeaderNotAvailable("nobody leads")
    world.pass_time(POLL_MS)
    with pytest.raises(LeaderNotAvailable):
        reply.result(m.Done)


@pytest.mark.parametrize(
    ("elsewhere", "error"), [(None, RequestTimedOut), (Busy("is being opened"), Busy)]
)
def test_unfinished_transfer_has_an_unknown_outcome_or_is_retriable(
    world: World, elsewhere: BrokerError | None, error: type[BrokerError]
) -> None:
    reply = world.ask(2)
    world.led.elsewhere = elsewhere
    world.pass_time(TRANSFER_TIMEOUT_MS - POLL_MS)
    assert not reply.done
    world.pass_time(2 * POLL_MS)
    with pytest.raises(error):
        reply.result(m.Done)


def test_aborted_transfer_is_reported_immediately(world: World) -> None:
    reply = world.ask(2)
    world.led.is_transferring = False
    world.pass_time(POLL_MS)
    with pytest.raises(RequestTimedOut, match="broker 2 did not take over"):
        reply.result(m.Done)


def test_lagging_target_is_reported_with_its_lag(world: World) -> None:
    world.led.missing = 7
    reply = world.ask(2)
    world.pass_time(POLL_MS)
    world.led.missing = 9  # the leader accepts records again
    world.led.is_transferring = False
    world.pass_time(POLL_MS)
    with pytest.raises(InvalidRequest, match=r"broker 2 cannot lead .* still 7 records behind"):
        reply.result(m.Done)


def refused(world: World, refusal: BrokerError) -> None:
    world.led.refusal = refusal


def down(world: World, says: BrokerError) -> None:
    world.rows[2] = ReplicaState(TOPIC.topic_uuid, 0, ReplicaStatus.DOWN, error=says.info())


def gone(world: World, elsewhere: BrokerError) -> None:
    world.led.elsewhere = elsewhere


@pytest.mark.parametrize(
    ("broker_id", "error", "before", "expected"),
    [
        (4, None, None, InvalidRequest("broker 4 holds no replica of partition t-0")),
        (3, None, None, InvalidRequest(f"{CANNOT.format(3)}it is down")),
        (2, Busy("no link"), refused, InvalidRequest(f"{CANNOT.format(2)}no link")),
        (2, PartitionDamaged("bad"), refused, PartitionDamaged(f"{CANNOT.format(2)}bad")),
        (2, PartitionDamaged("no file"), down, PartitionDamaged(f"{CANNOT.format(2)}no file")),
        (2, LeaderNotAvailable("anew"), down, InvalidRequest(f"{CANNOT.format(2)}anew")),
        (2, NotLeader("led elsewhere"), gone, NotLeader("led elsewhere")),
        (2, UnknownTopic("no topic"), gone, UnknownTopic("no topic")),
    ],
)
def test_rejections_are_immediate_and_start_no_transfer(
    world: World,
    broker_id: int,
    error: BrokerError,
    before: Callable[[World, BrokerError], None] | None,
    expected: BrokerError,
) -> None:
    if before is not None:
        before(world, error)
    with pytest.raises(type(expected)) as caught:
        world.ask(broker_id)
    assert caught.value.cause == expected.cause
    assert world.led.asked == []


def test_full_broker_is_rejected_by_name(world: World) -> None:
    world.full[2] = DiskFull("broker 2 has no space for records", hint="free some there").info()
    with pytest.raises(
        DiskFull, match="leadership of partition t-0: broker 2 has no space"
    ) as reported:
        world.ask(2)
    assert reported.value.hint == "free some there; or choose another of brokers 1, 2, 3"
    assert world.led.asked == []
    del world.full[2]
    assert not world.ask(2).done
    assert world.led.asked == ["directory-2"]


def test_broker_leads_its_single_replica_partition(world: World) -> None:
    bench = Bench()
    bench.create()
    body = m.TransferLeaderRequest("t", b"", 0, 7, 1000)
    assert bench.request(m.ApiKey.TRANSFER_LEADER, body, m.Done) == m.Done()
    with pytest.raises(InvalidRequest, match="its replicas are on brokers 7"):
        bench.request(
            m.ApiKey.TRANSFER_LEADER, m.TransferLeaderRequest("t", b"", 0, 8, 1000), m.Done
        )
