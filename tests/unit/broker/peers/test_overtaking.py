"""What may overtake appends on their way to a follower, and what may not."""

from hypothesis import given
from hypothesis import strategies as st

from ringlog.broker.peers import bulk_queue
from ringlog.broker.peers.append_inbox import APPENDS_MS_PER_ITERATION, AppendInbox
from ringlog.broker.peers.bulk_queue import MESSAGE_BYTES, BulkQueue
from ringlog.replication.messages import Append, decode
from ringlog.storage.types import Position
from tests.unit.broker.replica_bench import Clock

BATCH = (bytes(MESSAGE_BYTES),)


def put(queue, partition, offset, is_live, payload=BATCH):
    begin, end = Position(offset, 1), Position(offset + 1, 1)
    message = Append(1, begin, 1, end, begin if is_live else end)
    return queue.put((bytes(16), partition, 0, message), payload)


def drained(queue):
    rows = []
    while frames := queue.head():
        rows += [(one.partition, one.message.previous.offset) for one in decode(frames)]
        queue.sent()
    return rows


def test_live_appends_overtake_a_backlog_without_starving_it():
    queue = BulkQueue()
    for partition in (0, 1):
        for offset in range(3):
            put(queue, partition, offset, is_live=partition == 1)
    assert [partition for partition, _ in drained(queue)] == [1, 0] * 3


@given(st.lists(st.tuples(st.integers(0, 2), st.booleans(), st.booleans()), max_size=20))
def test_each_partition_stays_in_order(appends):
    queue = BulkQueue()
    for offset, (partition, is_live, is_probe) in enumerate(appends):
        put(queue, partition, offset, is_live, () if is_probe else BATCH)
    by_partition = sorted(drained(queue), key=lambda row: row[0])
    assert by_partition == sorted((one[0], offset) for offset, one in enumerate(appends))


def test_probes_for_a_stalled_link_are_limited(monkeypatch):
    monkeypatch.setattr(bulk_queue, "MAX_QUEUED_ROWS", 2)
    queue = BulkQueue()
    assert [put(queue, 0, 0, is_live=True, payload=()) for _ in range(3)] == [True, True, False]


def test_heartbeats_pass_the_appends_that_an_iteration_has_no_time_for():
    clock, handled = Clock(), []

    def handle(_, frames):
        handled.append(frames[0])
        clock.now_ms += APPENDS_MS_PER_ITERATION

    inbox = AppendInbox(clock, handle)
    inbox.begin_iteration()
    for connection, *frames in [
        ("a", "a1", b"batch"),
        ("a", "a2", b"batch"),
        ("a", "probe"),
        ("b", "b1", b"batch"),
        ("control", "heartbeat"),
    ]:
        if not inbox.holds_back(connection, frames):
            handle(connection, frames)
    clock.call_at(clock.now_ms + 1, lambda: handled.append("timer"))
    clock.advance(1_000)
    assert handled == ["a1", "heartbeat", "a2", "timer", "b1", "probe"]
