"""Admin operations driven as generators. `test_sync.py` tests them over a connection."""

import pytest

from ringlog.client.admin.operations import AdminCalls
from ringlog.client.errors import (
    DeadlineExceeded,
    DiskFull,
    InvalidPartitions,
    InvalidRequest,
    LeaderNotAvailable,
    NoBrokerReachable,
    OutcomeUnknown,
    PartitionDamaged,
    RinglogError,
    UnknownTopic,
)
from ringlog.client.network.operations import Steps
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, Response, Route
from ringlog.client.network.routing.metadata_refresh import ELECTION_MS
from ringlog.client.protocol.messages import (
    CreateTopicRequest,
    CreateTopicResponse,
    DeleteTopicRequest,
    Done,
    Message,
    MetadataRequest,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)

CALLS = AdminCalls(5_000, lambda: 0, lambda: b"i" * 16)


def topic_of(partitions: int) -> MetadataResponse:
    rows = [PartitionMetadata(number, 1, 1, [1]) for number in range(partitions)]
    return MetadataResponse("c", 1, [], [TopicMetadata("t", b"u" * 16, rows)])


def play[T](steps: Steps[T], *responses: Response) -> tuple[T, list[tuple[Route, Message]]]:
    """Run an operation with scripted responses, and return its result and its requests."""
    asked = []
    waiting = list(responses)
    try:
        wanted = next(steps)
        while True:
            ((route, body),) = wanted.requests  # type: ignore[misc]  # no frames
            asked.append((route, body))
            assert wanted.timeout_ms >= 5_000
            wanted = steps.send([waiting.pop(0)])
    except StopIteration as end:
        assert not waiting, "unused scripted responses"
        return end.value, asked


def test_create_topic_goes_to_the_controller_with_a_request_id() -> None:
    response = Response(CreateTopicResponse(b"u" * 16, 3))
    made, asked = play(CALLS.create_topic("t", 2), response)
    ((route, body),) = asked
    assert route == AT_CONTROLLER
    assert isinstance(body, CreateTopicRequest)
    assert (body.request_id, body.timeout_ms) == (b"i" * 16, 5_100)
    assert (made.topic_uuid, made.replication_factor) == (b"u" * 16, 3)


def test_delete_topic_gets_extra_time_per_partition() -> None:
    _, asked = play(CALLS.delete_topic("t"), Response(topic_of(100)), Response(Done()))
    assert asked[-1] == (AT_CONTROLLER, DeleteTopicRequest("t", b"u" * 16, 10_000))


def test_delete_succeeds_if_the_topic_is_gone_after_a_lost_response() -> None:
    gone = Response(error=UnknownTopic("no t"), lost=True)
    play(CALLS.delete_topic("t"), Response(topic_of(1)), gone)
    with pytest.raises(UnknownTopic):
        play(CALLS.delete_topic("t"), Response(topic_of(1)), Response(error=UnknownTopic("no t")))


def test_topic_that_is_not_online_can_be_deleted() -> None:
    error = UnknownTopic("topic 't' is creating").info()
    there = MetadataResponse("c", 1, [], [TopicMetadata("t", b"u" * 16, [], error)])
    _, asked = play(CALLS.delete_topic("t"), Response(there), Response(Done()))
    assert asked[-1] == (AT_CONTROLLER, DeleteTopicRequest("t", b"u" * 16, 5_000))


def test_add_partitions_checks_the_controller_after_a_lost_response() -> None:
    refused = Response(error=InvalidPartitions("it has 3"), lost=True)
    _, asked = play(CALLS.add_partitions("t", 3), refused, Response(topic_of(3)))
    assert [route for route, _ in asked] == [AT_CONTROLLER] * 2
    with pytest.raises(InvalidPartitions):
        play(CALLS.add_partitions("t", 3), refused, Response(topic_of(4)))


@pytest.mark.parametrize(
    "error", [DeadlineExceeded("late"), NoBrokerReachable("gone"), DiskFull("full")]
)
def test_change_without_a_response_has_an_unknown_outcome(error: RinglogError) -> None:
    with pytest.raises(OutcomeUnknown, match="may have been carried out"):
        play(CALLS.alter_topic("t", {}, accept_loss=True), Response(error=error, lost=True))
    with pytest.raises(type(error)):
        play(CALLS.alter_topic("t", {}, accept_loss=True), Response(error=error, sent=False))


@pytest.mark.parametrize("kind", [InvalidRequest, PartitionDamaged])
def test_transfer_rejected_after_a_lost_response_has_an_unknown_outcome(
    kind: type[RinglogError],
) -> None:
    for lost, error in ((True, OutcomeUnknown), (False, kind)):
        refused = Response(error=kind("broker 2 cannot lead"), lost=lost)
        with pytest.raises(error, match="broker 2 cannot lead"):
            play(CALLS.transfer_leader("t", 0, 2), Response(topic_of(1)), refused)


def test_transfer_of_a_leaderless_partition_waits_for_one_election() -> None:
    """The error comes from the metadata, which names the broker that is down."""
    nobody = LeaderNotAvailable("no leader for partition t-0; broker 1 is unreachable")
    there = topic_of(1)
    there.topics[0].partitions[0].error = nobody.info()
    steps = CALLS.transfer_leader("t", 0, 2)
    next(steps)
    wanted = steps.send([Response(there)])
    assert wanted.timeout_ms == ELECTION_MS
    with pytest.raises(LeaderNotAvailable, match="broker 1 is unreachable"):
        steps.send([Response(error=DeadlineExceeded("late"), sent=False)])


def test_read_only_call_without_a_response_is_a_plain_timeout() -> None:
    with pytest.raises(DeadlineExceeded):
        play(CALLS.list_topics(), Response(error=DeadlineExceeded("late"), lost=True))
    names, asked = play(CALLS.list_topics(), Response(topic_of(1)))
    assert (names, asked) == (["t"], [(ANY_BROKER, MetadataRequest(None, purpose="list"))])


def test_none_resets_a_setting_to_its_default() -> None:
    _, ((_, body),) = play(
        CALLS.alter_topic("t", {"a": None, "b": True}, accept_loss=True), Response(Done())
    )
    assert body.config == {"a": None, "b": "true"}  # type: ignore[attr-defined]  # an AlterTopicRequest
