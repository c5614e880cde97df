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
        self.room = 1 << 30
        self.version = -1
        self.flow = FlushResult.IDLE

    def flush(self) -> list[Message]:
        """Flush the outbox and return the messages sent."""
        sent: list[Message] = []

        def send(message: Message) -> bool:
            if len(sent) >= self.room:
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
def told() -> OutboxHarness:
    """Return an outbox that has sent partitions 0 and 1 in round 1. Its next number is 1."""
    told = OutboxHarness(2)
    told.outbox.begin_round(1)
    told.flush()
    return told


def test_nothing_is_sent_before_the_first_round() -> None:
    assert OutboxHarness(3).flush() == []


def test_round_sends_hello_and_all_states_and_marks_the_last_message() -> None:
    told = OutboxHarness(MAX_STATES_PER_MESSAGE + 1)
    told.version = 4
    told.outbox.begin_round(9)
    assert told.outbox.in_round
    hello, first, second = told.flush()
    assert hello == HELLO
    rows = list(told.rows.states.values())
    assert first == Announce(9, 0, 4, False, rows[:MAX_STATES_PER_MESSAGE], [])
    assert second == Announce(9, 1, 4, True, rows[MAX_STATES_PER_MESSAGE:], [])
    assert told.flow.name == "IDLE"
    assert not told.outbox.in_round


@pytest.mark.parametrize(("partitions", "messages"), [(0, 1), (1, 1), (MAX_STATES_PER_MESSAGE, 1)])
def test_small_rounds_are_one_message(partitions: int, messages: int) -> None:
    told = OutboxHarness(partitions)
    told.outbox.begin_round(1)
    _, *announced = told.flush()
    assert len(announced) == messages
    assert [message.last for message in announced if isinstance(message, Announce)] == [True]


def test_changes_of_one_iteration_are_one_message(told: OutboxHarness) -> None:
    told.put(row(0, 5))
    told.put(row(7))
    told.put(row(7, 2))
    told.drop(1)
    assert told.flush() == [Announce(1, 1, -1, False, [row(0, 5), row(7, 2)], [(TOPIC, 1)])]
    assert told.flush() == []


def test_many_changes_are_several_messages(told: OutboxHarness) -> None:
    for number in range(MAX_STATES_PER_MESSAGE + 5):
        told.put(row(number, 3))
    sizes = [len(message.rows) for message in told.flush() if isinstance(message, Announce)]
    assert sizes == [MAX_STATES_PER_MESSAGE, 5]


def test_new_version_is_sent_immediately_and_once(told: OutboxHarness) -> None:
    told.version = 8
    assert told.flush() == [Announce(1, 1, 8, False, [], [])]
    assert told.flush() == []


def test_digest_is_sent_last_and_covers_what_was_sent(told: OutboxHarness) -> None:
    told.outbox.digest_due = True
    told.put(row(9))
    change, digest = told.flush()
    assert isinstance(change, Announce)
    assert digest == Digest(1, 2, -1, 3, told.rows.digest)
    assert told.flush() == []


def test_resend_request_is_preceded_by_hello(told: OutboxHarness) -> None:
    told.outbox.request_resend(6)
    assert told.flush() == [HELLO, Resend(6)]
    assert told.flush() == []


def test_topic_requests_are_sent_once_and_bounded(told: OutboxHarness) -> None:
    names = [f"topic-{number}" for number in range(MAX_TOPIC_REQUESTS)]
    assert told.outbox.request_topics(names[:MAX_NAMES] + names[: MAX_NAMES + 1])
    assert told.flush() == [Wish(names[:MAX_NAMES]), Wish([names[MAX_NAMES]])]
    assert told.outbox.request_topics(names)
    assert told.outbox.request_topics(names)
    assert not told.outbox.request_topics(["one more"])
    assert [
        name for message in told.flush() if isinstance(message, Wish) for name in message.names
    ] == names


def test_blocked_message_is_rebuilt_from_the_current_states(told: OutboxHarness) -> None:
    told.room = 0
    told.put(row(0, 2))
    assert told.flush() == []
    assert told.flow.name == "BLOCKED"
    told.put(row(0, 3))
    told.room = 1
    assert told.flush() == [Announce(1, 1, -1, False, [row(0, 3)], [])]
    assert told.flow.name == "IDLE"


def test_round_resumes_where_the_link_blocked() -> None:
    told = OutboxHarness(3 * MAX_STATES_PER_MESSAGE)
    told.outbox.begin_round(1)
    told.room = 2
    messages: list[Message] = []
    while told.outbox.in_round:
        messages += told.flush()
    assert messages.pop(0) == HELLO
    announced = [message for message in messages if isinstance(message, Announce)]
    assert [message.number for message in announced] == [0, 1, 2]
    assert [row for message in announced for row in message.rows] == list(told.rows.states.values())


def test_states_changed_during_a_snapshot_are_resent_after_it() -> None:
    told = OutboxHarness(2 * MAX_STATES_PER_MESSAGE)
    told.outbox.begin_round(1)
    told.room = 2
    told.flush()
    told.put(row(0, 7))
    told.put(row(9000))
    told.drop(2 * MAX_STATES_PER_MESSAGE - 1)
    told.drop(1)
    told.room = 9
    rest, change = told.flush()
    assert isinstance(rest, Announce)
    assert rest.last
    assert row(2 * MAX_STATES_PER_MESSAGE - 1) not in rest.rows
    assert isinstance(change, Announce)
    assert change.rows == [row(0, 7), row(9000)]
    assert change.removed == [(TOPIC, 2 * MAX_STATES_PER_MESSAGE - 1), (TOPIC, 1)]


def test_new_round_restarts_the_snapshot(told: OutboxHarness) -> None:
    told.put(row(5))
    told.outbox.begin_round(2)
    assert told.flush() == [HELLO, Announce(2, 0, -1, True, [row(0), row(1), row(5)], [])]


def test_a_flush_is_bounded() -> None:
    told = OutboxHarness(MAX_STATES_PER_MESSAGE * (MESSAGES_PER_FLUSH + 3))
    told.outbox.begin_round(1)
    assert len(told.flush()) == MESSAGES_PER_FLUSH
    assert told.flow.name == "MORE"
    assert len(told.flush()) == 4
    assert told.flow.name == "IDLE"
