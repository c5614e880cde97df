"""Routing, deadlines, retries and metadata, tested against fake brokers."""

import pytest

from ringlog.client.errors import (
    BrokerError,
    Busy,
    ClientClosed,
    DeadlineExceeded,
    DiskFull,
    InvalidConfig,
    InvalidRequest,
    NoBrokerReachable,
    NotLeader,
    RequestTimedOut,
    StorageFailed,
    UnsupportedVersion,
)
from ringlog.client.network.requests import ANY_BROKER, AtAddress, AtBroker, AtLeader
from ringlog.client.protocol import framing
from ringlog.client.protocol.messages import (
    ApiKey,
    Done,
    InitProducerIdRequest,
    InitProducerIdResponse,
    MetadataRequest,
)
from tests.unit.client.session_world import SessionWorld, ready

ID = InitProducerIdRequest()
GIVEN = InitProducerIdResponse(1, 0)


def test_request_to_any_broker_connects_handshakes_and_completes() -> None:
    world = SessionWorld()
    request = world.ask(ANY_BROKER, ID)
    assert world.opening == ["a:1"]
    world.open("a:1")
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN, (b"frame",))
    response = world.answer_of(request)
    assert response is not None
    assert response.expect(InitProducerIdResponse) == GIVEN
    assert (response.sent, response.lost, response.address) == (True, False, "a:1")
    assert [bytes(frame) for frame in response.frames] == [b"frame"]


def test_leader_request_fetches_metadata_and_goes_to_the_leader() -> None:
    world = SessionWorld()
    request = world.ask(AtLeader("t", 1), ID)
    world.open("a:1")
    world.reply_metadata()
    world.open("b:2")
    sent = world.take(ApiKey.INIT_PRODUCER_ID)
    assert sent.address == "b:2"
    world.reply(sent, GIVEN)
    assert world.answer_of(request) is not None


def test_many_leader_requests_share_one_metadata_request() -> None:
    world = SessionWorld()
    for _ in range(5):
        world.ask(AtLeader("t", 0), ID)
    world.open("a:1")
    world.reply_metadata()
    assert [sent.api for sent in world.inbox] == [ApiKey.INIT_PRODUCER_ID] * 5


def test_not_leader_redirect_is_followed() -> None:
    world = ready()
    request = world.ask(AtLeader("t", 0), ID)
    world.leaders["t"] = [2, 2]
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), NotLeader("ask b:2"))
    world.reply_metadata()
    world.wait(100)
    world.open("b:2")
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert response.error is None


def test_connection_is_matched_by_broker_id_regardless_of_address() -> None:
    world = SessionWorld("loopback:9")
    world.brokers = {"unreachable:1": 1}
    world.leaders = {"t": [1]}
    world.ask(AtLeader("t", 0), ID)
    world.opening.remove("loopback:9")
    world.session.on_opened("loopback:9")
    world.apply_effects()
    world.reply(world.take(ApiKey.VERSIONS), world.versions_response(1))
    world.reply_metadata()
    assert world.take(ApiKey.INIT_PRODUCER_ID).address == "loopback:9"
    assert world.opening == []


def test_retriable_error_is_retried_until_the_deadline() -> None:
    world = ready()
    request = world.ask(ANY_BROKER, ID, timeout_ms=2_000)
    attempts = 0
    while world.answer_of(request) is None:
        if world.inbox:
            attempts += 1
            world.reply(world.take(ApiKey.INIT_PRODUCER_ID), Busy("full"))
        world.wait(10)
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, DeadlineExceeded)
    assert isinstance(response.error.__cause__, Busy), "the last error is the cause"
    assert "full" in response.error.cause
    assert 3 <= attempts <= 12, "the backoff grows"
    assert world.now_ms >= 2_000


def test_non_retriable_error_fails_immediately() -> None:
    world = ready()
    request = world.ask(ANY_BROKER, ID)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), InvalidConfig("no"))
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, InvalidConfig)


def test_disk_full_fails_immediately() -> None:
    world = ready()
    request = world.ask(ANY_BROKER, ID)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), DiskFull("no space"))
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, DiskFull)


def test_request_is_retried_after_a_disconnect_and_marked_lost() -> None:
    world = ready()
    request = world.ask(ANY_BROKER, ID)
    world.lose("a:1")
    world.wait(200)
    world.open(world.opening[0])
    world.wait(200)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert (response.error, response.lost) == (None, True)


@pytest.mark.parametrize("error", [RequestTimedOut("not in time"), StorageFailed("no flush")])
def test_unknown_outcome_error_marks_the_request_lost(error: BrokerError) -> None:
    world = ready()
    request = world.ask(ANY_BROKER, ID)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), error)
    world.wait(200)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    response = world.answer_of(request) or pytest.fail("no response")
    assert (response.error, response.lost) == (None, True)


def test_request_is_resent_if_the_response_is_lost() -> None:
    world = ready()
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=6_000)
    world.take(ApiKey.INIT_PRODUCER_ID)
    world.wait(1_999)
    assert not any(sent.api is ApiKey.INIT_PRODUCER_ID for sent in world.inbox)
    world.wait(200)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert (response.error, response.lost) == (None, True)


def test_single_attempt_fails_on_disconnect() -> None:
    world = ready()
    request = world.ask(AtBroker(1), ID, retry=False)
    world.lose("a:1", "closed by the other side")
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, NoBrokerReachable)
    assert (response.sent, response.lost) == (True, True)
    assert "closed by the other side" in response.error.cause


def test_unsent_single_attempt_is_reported_as_not_sent() -> None:
    world = ready()
    request = world.ask(AtBroker(2), ID, retry=False)
    world.fail("b:2")
    response = world.answer_of(request)
    assert response is not None
    assert (response.sent, response.lost) == (False, False)
    assert response.error is not None
    assert response.error.cause == "b:2: connection refused (broker 2 advertises this address)"
    again = world.answer_of(world.ask(AtBroker(2), ID, retry=False))
    assert again is not None, "it fails at once during the backoff"


def test_single_attempt_to_an_unknown_broker_refreshes_metadata() -> None:
    world = ready()
    response = world.answer_of(world.ask(AtBroker(9), ID, retry=False))
    assert response is not None
    assert response.error is not None
    assert "broker 9 is not in the cluster's metadata" in response.error.cause
    world.wait(1_000)
    world.take(ApiKey.METADATA)


def test_single_attempt_times_out_and_its_late_response_is_ignored() -> None:
    world = ready()
    request = world.ask(AtBroker(1), ID, timeout_ms=300, retry=False)
    sent = world.take(ApiKey.INIT_PRODUCER_ID)
    world.wait(299)
    assert world.answer_of(request) is None
    world.wait(1)
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, DeadlineExceeded)
    assert response.error.__cause__ is None
    assert (response.sent, response.lost) == (True, True)
    world.reply(sent, GIVEN)
    assert world.answer_of(request) is response


def test_request_that_expires_while_connecting_is_never_sent() -> None:
    world = ready()
    request = world.ask(AtBroker(2), ID, timeout_ms=100, retry=False)
    world.wait(100)
    response = world.answer_of(request)
    assert response is not None
    assert not response.sent
    world.open("b:2")
    assert world.inbox == []


def test_bootstrap_error_lists_each_address_with_its_reason() -> None:
    world = SessionWorld("a:1", "b:2", "c:3", bootstrap_timeout_ms=1_000, connect_timeout_ms=400)
    request = world.ask(ANY_BROKER, ID, timeout_ms=30_000)
    while world.answer_of(request) is None:
        for address in list(world.opening):
            if address == "a:1":
                world.fail(address)
            elif address == "b:2":
                world.fail(address, "the name 'b' does not resolve")
            else:
                # This address accepts the connection but never responds.
                world.opening.remove(address)
                world.session.on_opened(address)
                world.apply_effects()
        world.wait(10)
    assert 1_000 <= world.now_ms <= 1_010
    response = world.answer_of(request)
    assert response is not None
    error = response.error
    assert isinstance(error, NoBrokerReachable)
    assert isinstance(error, ConnectionError)
    reasons = dict(error.reasons)
    assert reasons["a:1"] == "connection refused"
    assert "resolve" in reasons["b:2"]
    assert "no ringlog broker" in reasons["c:3"]
    assert not response.sent


def test_next_call_retries_the_bootstrap() -> None:
    world = SessionWorld(bootstrap_timeout_ms=500)
    world.ask(ANY_BROKER, ID)
    world.fail("a:1")
    world.wait(600)
    world.opening.clear()
    world.lose("a:1")
    world.wait(2_000)
    request = world.ask(ANY_BROKER, ID)
    world.open("a:1")
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    assert world.answer_of(request) is not None


def test_another_address_is_tried_while_one_is_unresponsive() -> None:
    world = SessionWorld("a:1", "b:2")
    world.ask(ANY_BROKER, ID)
    assert len(world.opening) == 1
    world.wait(300)
    assert sorted(world.opening) == ["a:1", "b:2"]


def test_bootstrap_addresses_are_retried_when_all_brokers_are_gone() -> None:
    world = SessionWorld("lb:9")
    world.brokers["lb:9"] = 1
    world.ask(ANY_BROKER, MetadataRequest(["t"]))
    world.open("lb:9")
    del world.brokers["lb:9"]
    world.reply_metadata()
    world.lose("lb:9")
    request = world.ask(ANY_BROKER, ID)
    tried = set()
    for _ in range(300):
        for address in list(world.opening):
            tried.add(address)
            world.fail(address)
        world.wait(10)
    assert tried == {"lb:9", "a:1", "b:2", "c:3"}
    assert world.answer_of(request) is None


def test_version_mismatch_error_gives_both_versions() -> None:
    world = SessionWorld()
    world.versions[int(ApiKey.METADATA)] = (3, 5)
    request = world.ask(ANY_BROKER, ID)
    world.open("a:1")
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, UnsupportedVersion)
    for part in ("9.9.9", "3 to 5", "0.1.0", "0 to 0", "a:1"):
        assert part in response.error.cause
    assert world.now_ms == 0, "there is nothing to wait for"
    assert world.closed == ["a:1"]


def test_rejected_handshake_error_gives_both_versions() -> None:
    world = SessionWorld()
    request = world.ask(ANY_BROKER, ID)
    world.opening.clear()
    world.session.on_opened("a:1")
    world.apply_effects()
    world.reply(world.take(ApiKey.VERSIONS), UnsupportedVersion("this broker is ringlog 7"))
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, UnsupportedVersion)
    assert "ringlog 7" in response.error.cause
    assert "ringlog 0.1.0" in response.error.cause


def test_unsupported_api_fails_only_its_own_requests() -> None:
    world = SessionWorld()
    del world.versions[int(ApiKey.INIT_PRODUCER_ID)]
    request = world.ask(ANY_BROKER, ID)
    world.open("a:1")
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, UnsupportedVersion)
    assert "no version of INIT_PRODUCER_ID" in response.error.cause
    assert not response.sent
    assert world.closed == []


@pytest.mark.parametrize("junk", [b"", b"\xc1", b"HTTP/1.1 400", b"\x93\x00\xc0\xc0"])
def test_undecodable_message_closes_the_connection(junk: bytes) -> None:
    world = SessionWorld(bootstrap_timeout_ms=5_000)
    request = world.ask(ANY_BROKER, ID)
    for responses in range(2):
        # The first could be corruption in transit. A repeat shows that the peer is not a broker.
        assert len(world.closed) == responses
        assert world.answer_of(request) is None
        world.wait(500)
        world.opening.clear()
        world.session.on_opened("a:1")
        world.apply_effects()
        world.session.on_message("a:1", [junk], world.now_ms)
        world.apply_effects()
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, NoBrokerReachable)
    assert "does not speak ringlog's protocol" in response.error.cause


@pytest.mark.parametrize("way", ["request", "answer"])
def test_request_is_resent_on_a_new_connection_after_corruption(way: str) -> None:
    world = ready()
    request = world.ask(AtBroker(1), ID)
    sent = world.take(ApiKey.INIT_PRODUCER_ID)
    if way == "request":
        error = InvalidRequest("the header does not decode").info()
        header = framing.encode_response(framing.UNKNOWN_CORRELATION, error, None)
    else:
        header = framing.add_checksum(
            framing.encode_response(sent.correlation_id, None, GIVEN), [b"x"]
        )
    world.session.on_message("a:1", [header], world.now_ms)
    world.apply_effects()
    assert world.closed == ["a:1"]
    world.wait(200)
    world.open("a:1")
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    response = world.answer_of(request)
    assert response is not None
    assert response.body == GIVEN


def test_persistent_corruption_is_reported_at_the_deadline() -> None:
    world = ready()
    request = world.ask(AtBroker(1), ID, timeout_ms=3_000)
    while (response := world.answer_of(request)) is None:
        for address in list(world.opening):
            world.open(address)
        for sent in [one for one in world.inbox if one.api is ApiKey.INIT_PRODUCER_ID]:
            world.inbox.remove(sent)
            header = framing.add_checksum(
                framing.encode_response(sent.correlation_id, None, GIVEN), [b"x"]
            )
            world.session.on_message("a:1", [header], world.now_ms)
            world.apply_effects()
        world.wait(50)
    assert isinstance(response.error, DeadlineExceeded)
    assert "corrupted in transit" in response.error.cause
    assert "a network card" in response.error.hint


@pytest.mark.parametrize("timeout_ms", [900, 5_000])
def test_timeout_on_a_silent_broker_gives_a_hint(timeout_ms: int) -> None:
    """The hint is the same whether the first attempt or a later one times out."""
    world = ready()
    request = world.ask(AtBroker(1), ID, timeout_ms=timeout_ms)
    world.wait(timeout_ms)
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, DeadlineExceeded)
    assert response.error.cause.endswith("no response from a:1")
    assert "check its log" in response.error.hint


def test_unsolicited_response_is_ignored() -> None:
    world = ready()
    request = world.ask(AtBroker(1), ID)
    sent = world.take(ApiKey.INIT_PRODUCER_ID)
    seen = []
    for correlation_id, body in ((999, Done()), (sent.correlation_id, GIVEN)):
        sent.correlation_id = correlation_id
        world.reply(sent, body)
        seen.append(world.answer_of(request) is not None)
    assert seen == [False, True]


def test_metadata_is_refreshed_at_its_maximum_age() -> None:
    world = ready(metadata_max_age_ms=10_000)
    world.wait(10_100)
    sent = world.take(ApiKey.METADATA)
    assert sent.body == MetadataRequest(["t"])
    responses = world.session.metadata_responses
    world.reply(sent, world.metadata(["t"]))
    assert world.session.metadata_responses == responses + 1


def test_close_fails_pending_and_later_requests() -> None:
    world = ready()
    sent = world.ask(AtBroker(1), ID)
    queued = world.ask(AtBroker(2), ID)
    unrouted = world.ask(AtLeader("x", 0), ID)
    pausing = world.ask(ANY_BROKER, ID)
    world.take(ApiKey.INIT_PRODUCER_ID)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), Busy("full"))
    world.session.close(ClientClosed("closed"))
    world.apply_effects()
    late = world.ask(ANY_BROKER, ID)
    for request in (sent, queued, unrouted, pausing, late):
        response = world.answer_of(request)
        assert response is not None
        assert isinstance(response.error, ClientClosed)
    one, other = world.answer_of(sent), world.answer_of(queued)
    assert one is not None
    assert other is not None
    assert (one.lost, other.sent) == (True, False)
    assert "a:1" in world.closed


def test_max_message_bytes_is_the_smallest_broker_limit() -> None:
    world = SessionWorld()
    limits = [world.session.max_message_bytes]
    for address in ("b:2", "a:1"):
        world.ask(AtAddress(address), ID)
        world.open(address)
        limits.append(world.session.max_message_bytes)
    assert limits == [None, 2000, 1000]


def test_completed_requests_leave_no_timers() -> None:
    world = ready()
    for _ in range(1000):
        world.ask(AtBroker(1), ID)
        world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    assert len(world.session._timers._heap) < 200


def test_pending_completion_is_reported_until_effects_are_taken(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = ready()
    monkeypatch.setattr(world, "apply_effects", lambda: None)
    world.ask(ANY_BROKER, ID)
    had = [world.session.has_completions]
    SessionWorld.apply_effects(world)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    had.append(world.session.has_completions)
    world.session.take_effects()
    assert [*had, world.session.has_completions] == [False, True, False]
