"""Routing after redirects, controller changes, address changes and leader failures."""

import itertools

from ringlog.client.errors import (
    BrokerError,
    DeadlineExceeded,
    LeaderNotAvailable,
    NoBrokerReachable,
    NotController,
    NotLeader,
    OffsetNotAvailable,
    RegistryLost,
    RegistryUnavailable,
    RinglogError,
    UnknownPartition,
)
from ringlog.client.network.requests import (
    ANY_ATTEMPT_MS,
    ANY_BROKER,
    AT_CONTROLLER,
    AtBroker,
    AtLeader,
    Request,
)
from ringlog.client.network.routing.redirects import MAX_HOPS
from ringlog.client.protocol.messages import (
    LATEST,
    ApiKey,
    InitProducerIdRequest,
    InitProducerIdResponse,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsResult,
    MetadataRequest,
)
from tests.unit.client.session_world import Sent, SessionWorld

ID = InitProducerIdRequest()
GIVEN = InitProducerIdResponse(1, 0)


def ready(**settings: int) -> SessionWorld:
    """Return a client of three brokers, where broker 1 leads t-0 and is the controller."""
    world = SessionWorld("a:1", **settings)
    world.ask(ANY_BROKER, MetadataRequest(["t"]))
    world.open("a:1")
    world.reply_metadata()
    for broker_id, address in ((2, "b:2"), (3, "c:3")):
        world.ask(AtBroker(broker_id), ID)
        world.open(address)
        world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    return world


def take(world: SessionWorld, address: str) -> Sent:
    sent = world.take(ApiKey.INIT_PRODUCER_ID)
    assert sent.address == address
    return sent


def moved(broker_id: int, endpoint: str, epoch: int = 2) -> NotLeader:
    return NotLeader("not the leader", broker_id=broker_id, endpoint=endpoint, leader_epoch=epoch)


def error_of(world: SessionWorld, request: Request) -> RinglogError:
    response = world.answer_of(request)
    assert response is not None
    assert response.error is not None
    return response.error


def test_redirect_is_followed_without_a_metadata_request() -> None:
    world = ready()
    request = world.ask(AtLeader("t", 0), ID)
    world.reply(take(world, "a:1"), moved(2, "b:2"))
    world.reply(take(world, "b:2"), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert (response.error, response.lost, world.now_ms) == (None, False, 0)
    assert world.inbox == []
    world.ask(AtLeader("t", 0), ID)
    take(world, "b:2")


def test_redirect_supplies_the_address_of_an_unknown_broker() -> None:
    world = ready()
    world.ask(AtLeader("t", 0), ID)
    world.reply(take(world, "a:1"), moved(9, "new:9"))
    world.brokers["new:9"] = 9
    world.open("new:9")
    take(world, "new:9")


def test_redirect_loop_backs_off_until_the_deadline() -> None:
    world = ready(retry_backoff_ms=50, retry_backoff_max_ms=50)
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=1_000)
    other = {"a:1": (2, "b:2"), "b:2": (1, "a:1")}
    asked = 0
    while world.answer_of(request) is None:
        while any(sent.api is ApiKey.INIT_PRODUCER_ID for sent in world.inbox):
            sent = world.take(ApiKey.INIT_PRODUCER_ID)
            asked += 1
            world.reply(sent, moved(*other[sent.address], epoch=1))
        assert asked <= (1 + MAX_HOPS) * (1 + world.now_ms // 25)
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.reply_metadata()
        world.wait(5)
    assert 1_000 <= world.now_ms <= 1_005
    assert asked > 2 * MAX_HOPS
    error = error_of(world, request)
    assert isinstance(error, DeadlineExceeded)
    assert "not the leader" in error.cause


def test_redirect_with_an_older_epoch_is_not_followed() -> None:
    world = ready()
    world.epoch = 5
    world.refresh("t")
    world.ask(AtLeader("t", 0), ID)
    world.reply(take(world, "a:1"), moved(2, "b:2", epoch=4))
    assert all(sent.api is not ApiKey.INIT_PRODUCER_ID for sent in world.inbox)
    world.wait(1_000)
    world.take(ApiKey.METADATA)  # the client refreshes its metadata instead
    take(world, "a:1")


def test_stale_metadata_does_not_undo_a_redirect() -> None:
    world = ready()
    world.ask(AtLeader("t", 0), ID)
    world.reply(take(world, "a:1"), moved(2, "b:2"))
    world.reply(take(world, "b:2"), GIVEN)
    world.refresh("t")
    world.ask(AtLeader("t", 0), ID)
    take(world, "b:2")


def test_request_waits_for_a_lost_leader_and_times_out_with_the_reason() -> None:
    world = ready()
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=2_000)
    world.leaders["t"] = [-1, 2]
    world.partition_error = LeaderNotAvailable(
        "broker 1 holds t-0 and is unreachable", hint="start it"
    )
    world.lose("a:1")
    while world.answer_of(request) is None:
        if "a:1" in world.opening:
            world.fail("a:1")
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.reply_metadata()
        world.wait(10)
    assert 2_000 <= world.now_ms <= 2_010
    error = error_of(world, request)
    assert isinstance(error, DeadlineExceeded)
    assert "broker 1 holds t-0 and is unreachable" in error.cause
    assert error.hint == "start it"


def test_returning_leader_receives_the_waiting_request() -> None:
    world = ready()
    world.leaders["t"] = [-1, 2]
    world.partition_error = LeaderNotAvailable("away")
    world.refresh("t")
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=5_000)
    world.leaders["t"] = [3, 2]
    world.wait(200)
    world.reply_metadata()
    world.reply(take(world, "c:3"), GIVEN)
    assert world.answer_of(request) is not None


def test_broker_restarted_on_another_port_is_found() -> None:
    world = ready()
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=5_000)
    world.lose("a:1")
    del world.brokers["a:1"]
    world.brokers["a:7"] = 1
    world.wait(300)
    world.reply_metadata()
    world.open("a:7")
    world.reply(take(world, "a:7"), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert (response.error, response.lost) == (None, True)


def test_backoff_ends_when_metadata_names_another_leader() -> None:
    world = ready(retry_backoff_ms=20_000, retry_backoff_max_ms=20_000)
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=60_000)
    world.leaders["t"] = [2, 2]
    world.reply(take(world, "a:1"), NotLeader("I do not know who"))
    world.reply_metadata()
    sent = take(world, "b:2")
    assert world.now_ms == 0
    world.wait(19_000)
    world.reply(sent, GIVEN)
    assert world.answer_of(request) is not None
    world.wait(30_000)
    assert all(sent.api is not ApiKey.INIT_PRODUCER_ID for sent in world.inbox), "sent twice"


def test_dead_or_silent_leader_does_not_delay_other_partitions() -> None:
    world = ready()
    for _ in range(3):
        world.ask(AtLeader("t", 0), ID, timeout_ms=60_000)
    world.inbox.clear()  # broker 1 stops responding
    for _ in range(20):
        request = world.ask(AtLeader("t", 1), ID)
        world.reply(take(world, "b:2"), GIVEN)
        assert world.answer_of(request) is not None
    world.lose("a:1")
    for _ in range(20):
        request = world.ask(AtLeader("t", 1), ID)
        world.reply(take(world, "b:2"), GIVEN)
        assert world.answer_of(request) is not None
    assert world.now_ms == 0


def test_metadata_request_moves_to_another_broker_when_one_hangs() -> None:
    for seed in range(8):
        world = ready()
        world.session._requests._rng.seed(seed)
        world.session.refresh(["t"], world.now_ms)
        world.apply_effects()
        world.wait(50)
        first = world.take(ApiKey.METADATA)
        world.wait(1_200)
        second = world.take(ApiKey.METADATA)
        assert first.address != second.address
        assert world.now_ms < 2_000


def test_metadata_attempt_timeout_grows_with_each_attempt() -> None:
    world = ready()
    world.session.refresh(["t"], world.now_ms)
    world.apply_effects()
    asked_ms: list[int] = []
    for _ in range(200):
        world.wait(50)
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.take(ApiKey.METADATA)
            asked_ms.append(world.now_ms)
    gaps = [after - before for before, after in itertools.pairwise(asked_ms)]
    assert gaps[0] <= 400
    assert gaps[1] >= 500
    assert gaps[2] >= 1_000


def test_clients_that_lost_the_same_broker_spread_their_refreshes() -> None:
    waits = []
    for seed in range(40):
        world = ready(retry_backoff_ms=50)
        world.session._refresher._rng.seed(seed)
        world.wait(1_000)
        world.ask(AtLeader("t", 0), ID)
        world.lose("a:1")
        began_ms = world.now_ms
        while not any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.wait(1)
        waits.append(world.now_ms - began_ms)
    assert max(waits) <= 100
    assert max(waits) - min(waits) >= 60
    assert max(waits.count(wait) for wait in waits) <= 4


# -- The controller ----------------------------------------------------------------------------


def test_controller_request_is_sent_once_the_controller_is_known() -> None:
    world = SessionWorld()
    world.controller = 2
    request = world.ask(AT_CONTROLLER, ID)
    world.open("a:1")
    world.reply_metadata()
    world.open("b:2")
    world.reply(take(world, "b:2"), GIVEN)
    assert world.answer_of(request) is not None
    world.ask(AT_CONTROLLER, ID)
    take(world, "b:2")


def test_not_controller_redirect_is_followed_immediately() -> None:
    world = ready()
    request = world.ask(AT_CONTROLLER, ID)
    world.reply(take(world, "a:1"), NotController("ask 3", broker_id=3, endpoint="c:3"))
    world.reply(take(world, "c:3"), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert (response.error, world.now_ms) == (None, 0)


def test_controller_redirect_loop_ends_at_the_deadline() -> None:
    world = ready(retry_backoff_ms=50, retry_backoff_max_ms=50)
    request = world.ask(AT_CONTROLLER, ID, timeout_ms=500)
    other = {"a:1": (3, "c:3"), "c:3": (1, "a:1")}
    asked = 0
    while world.answer_of(request) is None:
        while any(sent.api is ApiKey.INIT_PRODUCER_ID for sent in world.inbox):
            asked += 1
            sent = world.take(ApiKey.INIT_PRODUCER_ID)
            broker_id, endpoint = other[sent.address]
            world.reply(sent, NotController("not me", broker_id=broker_id, endpoint=endpoint))
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.reply_metadata()
        world.wait(5)
    assert asked <= (1 + MAX_HOPS) * (1 + 500 // 25)
    assert "not me" in error_of(world, request).cause


def test_without_a_controller_any_broker_is_tried_until_the_deadline() -> None:
    world = ready()
    world.controller = -1
    world.refresh()
    lost, found = (world.ask(AT_CONTROLLER, ID, timeout_ms=ms) for ms in (1_000, 5_000))
    asked: set[str] = set()
    while world.answer_of(lost) is None:
        while any(sent.api is ApiKey.INIT_PRODUCER_ID for sent in world.inbox):
            sent = world.take(ApiKey.INIT_PRODUCER_ID)
            asked.add(sent.address)
            world.reply(sent, NotController("no controller at this moment"))
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.reply_metadata()
        world.wait(10)
    assert "no controller" in error_of(world, lost).cause
    assert len(asked) > 1
    world.controller = 3
    while world.answer_of(found) is None:
        world.wait(10)
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.reply_metadata()
        if not any(sent.api is ApiKey.INIT_PRODUCER_ID for sent in world.inbox):
            continue
        sent = world.take(ApiKey.INIT_PRODUCER_ID)
        at_controller = sent.address == "c:3"
        world.reply(sent, GIVEN if at_controller else NotController("no", broker_id=3))


def test_reason_for_a_missing_controller_is_reported_immediately() -> None:
    world = ready()
    world.controller = -1
    world.refresh()
    asked_ms = world.now_ms
    request = world.ask(AT_CONTROLLER, ID)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), RegistryUnavailable("zk is unreachable"))
    assert type(error_of(world, request)) is RegistryUnavailable
    assert world.now_ms == asked_ms


def test_controller_without_a_registry_is_not_retried() -> None:
    world = ready()
    first = world.ask(AT_CONTROLLER, ID)
    world.reply(take(world, "a:1"), RegistryUnavailable("zk is unreachable from here"))
    assert type(error_of(world, first)) is RegistryUnavailable
    world.controller = 2
    world.wait(100)
    world.reply_metadata()
    world.ask(AT_CONTROLLER, ID)
    take(world, "b:2")


def test_request_goes_to_the_successor_of_a_dead_controller() -> None:
    world = ready()
    request = world.ask(AT_CONTROLLER, ID)
    world.controller = 2
    world.lose("a:1")
    world.wait(300)
    world.reply_metadata()
    world.reply(take(world, "b:2"), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert (response.error, response.lost) == (None, True)


def test_registry_errors_fail_immediately() -> None:
    for problem in (RegistryUnavailable("zk is unreachable"), RegistryLost("zk was wiped")):
        world = ready()
        request = world.ask(AT_CONTROLLER, ID)
        error: BrokerError = problem
        world.reply(take(world, "a:1"), error)
        assert type(error_of(world, request)) is type(problem)
        assert world.now_ms == 0
    assert RegistryUnavailable.retriable
    assert not RegistryLost.retriable


def test_single_attempt_to_an_unknown_broker_fails_immediately() -> None:
    world = ready()
    request = world.ask(AtBroker(8), ID, timeout_ms=30_000, retry=False)
    error = error_of(world, request)
    assert isinstance(error, NoBrokerReachable)
    assert "broker 8 is not in the cluster's metadata" in error.cause
    response = world.answer_of(request)
    assert response is not None
    assert not response.sent


# -- Leaders that die or hang ------------------------------------------------------------------


def test_request_for_a_dead_leader_polls_metadata_until_there_is_a_new_one() -> None:
    world = ready()
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=10_000)
    world.session.refresh((), world.now_ms)
    world.apply_effects()
    world.lose("a:1")
    asked_ms = []
    while world.now_ms < 2_000:
        for address in list(world.opening):
            if address == "a:1":
                world.fail(address)
            else:
                world.open(address)
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            asked_ms.append(world.now_ms)
            world.reply_metadata()
        world.wait(5)
    gaps = [after - before for before, after in itertools.pairwise(asked_ms)]
    assert len(gaps) >= 15
    assert max(gaps) <= 110, "polling stays fast during an election"
    world.leaders["t"], world.epoch = [2, 2], 2
    elected_ms = world.now_ms
    while not any(sent.api is ApiKey.INIT_PRODUCER_ID for sent in world.inbox):
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            world.reply_metadata()
        for address in list(world.opening):
            if address == "a:1":
                world.fail(address)
            else:
                world.open(address)
        world.wait(5)
    assert world.now_ms - elected_ms <= 110
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert response.error is None


def test_any_broker_request_quickly_leaves_a_hung_broker() -> None:
    world = ready()
    world.ask(ANY_BROKER, MetadataRequest(["t"]))
    first = world.take(ApiKey.METADATA)
    world.wait(ANY_ATTEMPT_MS + 50)
    second = world.take(ApiKey.METADATA)
    assert first.address != second.address


def test_withdrawn_in_flight_request_fails_as_lost() -> None:
    world = ready()
    request = world.ask(AtBroker(1), ID, retry=False)
    world.session.withdraw(request)
    world.apply_effects()
    response = world.answer_of(request)
    assert response is not None
    assert (response.sent, response.lost) == (True, True)
    assert isinstance(response.error, NoBrokerReachable)
    world.session.withdraw(request)
    world.apply_effects()
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    assert world.answer_of(request) is response


def test_withdrawn_queued_request_fails_as_not_sent() -> None:
    world = ready()
    world.lose("b:2")
    world.wait(1_000)
    request = world.ask(AtBroker(2), ID, retry=False)
    world.session.withdraw(request)
    world.apply_effects()
    world.open("b:2")
    response = world.answer_of(request)
    assert response is not None
    assert (response.sent, response.lost) == (False, False)
    assert not any(sent.api is ApiKey.INIT_PRODUCER_ID for sent in world.inbox)


def test_retriable_partition_error_is_redirected_and_retried() -> None:
    def refused(error: BrokerError) -> ListOffsetsResponse:
        return ListOffsetsResponse([ListOffsetsResult(-1, -1, error.info())])

    world = ready(retry_backoff_ms=50)
    body = ListOffsetsRequest([ListOffsetsPartition("t", b"", 0, LATEST)])
    request = world.ask(AtLeader("t", 0), body, follows_rows=True)
    world.reply(world.take(ApiKey.LIST_OFFSETS), refused(moved(2, "b:2")))
    sent = world.take(ApiKey.LIST_OFFSETS)
    assert sent.address == "b:2"
    world.reply(sent, refused(OffsetNotAvailable("the leader is changing")))
    world.wait(100)
    found = ListOffsetsResponse([ListOffsetsResult(7, -1)])
    world.reply(world.take(ApiKey.LIST_OFFSETS), found)
    response = world.answer_of(request)
    assert response is not None
    assert response.body == found

    for retry, refusal in ((False, moved(1, "a:1")), (True, UnknownPartition("gone"))):
        request = world.ask(AtLeader("t", 0), body, retry=retry, follows_rows=True)
        world.reply(world.take(ApiKey.LIST_OFFSETS), refused(refusal))
        response = world.answer_of(request)
        assert response is not None
        assert response.body == refused(refusal)
