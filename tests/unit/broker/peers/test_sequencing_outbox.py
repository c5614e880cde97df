"""Tests for the gossip outbox: message order and behaviour on a full link."""

import pytest

from ringlog.broker.peers.messages import (
    MAX_NAMES,
    MAX_STATES_PER_MESSAGE,
    Announce,
    Digest,
    Hello,
    Message,
    Resend,
    Wish,
)
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStateSet, ReplicaStatus
from ringlog.broker.peers.sequencing import (
    MAX_TOPIC_REQUESTS,
    MESSAGES_PER_FLUSH,
    FlushResult,
    Outbox,
)

TOPIC = b"t" * 16
HELLO = Hello("cluster", 1, "boot")


def row(partition: int, epoch: int = 1) -> ReplicaState:
    return ReplicaState(TOPIC, partition, ReplicaStatus.LEADING, epoch)


class OutboxHarness:
    """An outbox, the local replica states, and a link that accepts a set number of messages."""

    def __init__(self, partitions: int = 0) -> None:
        self.rows = ReplicaStateSet(row(number) for number in range(partitions))
        self.outbox = Outbox(HELLO, self.rows)
        self.capacity = 1 << 30
        self.version = -1
        self.flow = FlushResult.IDLE

    def flush(self) -> list[Message]:
        """Flush the outbox and return the messages sent."""
        sent: list[Message] = []

        def send(message: Message) -> bool:
            if len(sent) >= self.capacity:
                return False
            sent.append(message)
            return True

        self.flow = self.outbox.flush(send, self.version)
        return sent

    def put(self, new: ReplicaState) -> None:
        self.rows.put(new)
        self.outbox.mark_changed(new.key)

    def drop(self, partition: int) -> None:
        self.rows.drop((TOPIC, partition))
        self.outbox.mark_changed((TOPIC, partition))


@pytest.fixture
def harness() -> OutboxHarness:
    """Return an outbox that has sent partitions 0 and 1 in round 1. Its next number is 1."""
    harness = OutboxHarness(2)
    harness.outbox.begin_round(1)
    harness.flush()
    return harness


def test_nothing_is_sent_before_the_first_round() -> None:
    assert OutboxHarness(3).flush() == []


def test_round_sends_hello_and_all_states_and_marks_the_last_message() -> None:
    harness = OutboxHarness(MAX_STATES_PER_MESSAGE + 1)
    harness.version = 4
    harness.outbox.begin_round(9)
    assert harness.outbox.in_round
    hello, first, second = harness.flush()
    assert hello == HELLO
    rows = list(harness.rows.states.values())
    assert first == Announce(9, 0, 4, False, rows[:MAX_STATES_PER_MESSAGE], [])
    assert second == Announce(9, 1, 4, True, rows[MAX_STATES_PER_MESSAGE:], [])
    assert harness.flow.name == "IDLE"
    assert not harness.outbox.in_round


@pytest.mark.parametrize(("partitions", "messages"), [(0, 1), (1, 1), (MAX_STATES_PER_MESSAGE, 1)])
def test_small_rounds_are_one_message(partitions: int, messages: int) -> None:
    harness = OutboxHarness(partitions)
    harness.outbox.begin_round(1)
    _, *announced = harness.flush()
    assert len(announced) == messages
    assert [message.last for message in announced if isinstance(message, Announce)] == [True]


def test_changes_of_one_iteration_are_one_message(harness: OutboxHarness) -> None:
    harness.put(row(0, 5))
    harness.put(row(7))
    harness.put(row(7, 2))
    harness.drop(1)
    assert harness.flush() == [Announce(1, 1, -1, False, [row(0, 5), row(7, 2)], [(TOPIC, 1)])]
    assert harness.flush() == []


def test_many_changes_are_several_messages(harness: OutboxHarness) -> None:
    for number in range(MAX_STATES_PER_MESSAGE + 5):
        harness.put(row(number, 3))
    sizes = [len(message.rows) for message in harness.flush() if isinstance(message, Announce)]
    assert sizes == [MAX_STATES_PER_MESSAGE, 5]


def test_new_version_is_sent_immediately_and_once(harness: OutboxHarness) -> None:
    harness.version = 8
    assert harness.flush() == [Announce(1, 1, 8, False, [], [])]
    assert harness.flush() == []


def test_digest_is_sent_last_and_covers_what_was_sent(harness: OutboxHarness) -> None:
    harness.outbox.digest_due = True
    harness.put(row(9))
    change, digest = harness.flush()
    assert isinstance(change, Announce)
    assert digest == Digest(1, 2, -1, 3, harness.rows.digest)
    assert harness.flush() == []


def test_resend_request_is_preceded_by_hello(harness: OutboxHarness) -> None:
    harness.outbox.request_resend(6)
    assert harness.flush() == [HELLO, Resend(6)]
    assert harness.flush() == []


def test_topic_requests_are_sent_once_and_bounded(harness: OutboxHarness) -> None:
    names = [f"topic-{number}" for number in range(MAX_TOPIC_REQUESTS)]
    assert harness.outbox.request_topics(names[:MAX_NAMES] + names[: MAX_NAMES + 1])
    assert harness.flush() == [Wish(names[:MAX_NAMES]), Wish([names[MAX_NAMES]])]
    assert harness.outbox.request_topics(names)
    assert harness.outbox.request_topics(names)
    assert not harness.outbox.request_topics(["one more"])
    assert [
        name for message in harness.flush() if isinstance(message, Wish) for name in message.names
    ] == names


def test_blocked_message_is_rebuilt_from_the_current_states(harness: OutboxHarness) -> None:
    harness.capacity = 0
    harness.put(row(0, 2))
    assert harness.flush() == []
    assert harness.flow.name == "BLOCKED"
    harness.put(row(0, 3))
    harness.capacity = 1
    assert harness.flush() == [Announce(1, 1, -1, False, [row(0, 3)], [])]
    assert harness.flow.name == "IDLE"


def test_round_resumes_where_the_link_blocked() -> None:
    harness = OutboxHarness(3 * MAX_STATES_PER_MESSAGE)
    harness.outbox.begin_round(1)
    harness.capacity = 2
    messages: list[Message] = []
    while harness.outbox.in_round:
        messages += harness.flush()
    assert messages.pop(0) == HELLO
    announced = [message for message in messages if isinstance(message, Announce)]
    assert [message.number for message in announced] == [0, 1, 2]
    assert [row for message in announced for row in message.rows] == list(
        harness.rows.states.values()
    )


def test_states_changed_during_a_snapshot_are_resent_after_it() -> None:
    harness = OutboxHarness(2 * MAX_STATES_PER_MESSAGE)
    harness.outbox.begin_round(1)
    harness.capacity = 2
    harness.flush()
    harness.put(row(0, 7))
    harness.put(row(9000))
    harness.drop(2 * MAX_STATES_PER_MESSAGE - 1)
    harness.drop(1)
    harness.capacity = 9
    rest, change = harness.flush()
    assert isinstance(rest, Announce)
    assert rest.last
    assert row(2 * MAX_STATES_PER_MESSAGE - 1) not in rest.rows
    assert isinstance(change, Announce)
    assert change.rows == [row(0, 7), row(9000)]
    assert change.removed == [(TOPIC, 2 * MAX_STATES_PER_MESSAGE - 1), (TOPIC, 1)]


def test_new_round_restarts_the_snapshot(harness: OutboxHarness) -> None:
    harness.put(row(5))
    harness.outbox.begin_round(2)
    assert harness.flush() == [HELLO, Announce(2, 0, -1, True, [row(0), row(1), row(5)], [])]


def test_a_flush_is_bounded() -> None:
    harness = OutboxHarness(MAX_STATES_PER_MESSAGE * (MESSAGES_PER_FLUSH + 3))
    harness.outbox.begin_round(1)
    assert len(harness.flush()) == MESSAGES_PER_FLUSH
    assert harness.flow.name == "MORE"
    assert len(harness.flush()) == 4
    assert harness.flow.name == "IDLE"
