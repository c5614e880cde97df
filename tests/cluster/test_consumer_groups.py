"""Consumer groups on three replicated brokers: retries, dead letters, crashes, failover, replay."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from itertools import pairwise

import pytest

from ringlog.client import BatchProducer, Consumer, Record, TopicPartition
from ringlog.client.errors import UnknownGroup
from ringlog.client.group_info import DeadLetter, GroupProgress
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.fixtures.replicated_cluster import leaders, make_topic, replicated_cluster
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperProcess

WAIT_TIMEOUT_S = 90
BACKOFF_MS = 50
ATTEMPTS = 4

_MEMBER = """
import os, sys
from ringlog.client import Consumer
topic, group, poison, addresses = sys.argv[1], sys.argv[2], sys.argv[3].encode(), sys.argv[4:]
with Consumer(
    topic, group_id=group, bootstrap_servers=addresses, retry_backoff_ms=50,
    session_timeout_ms=1000,
) as consumer:
    for record in consumer:
        print(record.partition, record.offset, record.attempt, flush=True)
        if record.value == poison:
            os._exit(9)
        consumer.ack(record)
"""
"""A member that prints each record before acking it, and exits on the poison value."""


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, shared_zookeeper: ZooKeeperProcess
) -> Iterator[LocalCluster]:
    chroot = shared_zookeeper.make_chroot("consumer-groups")
    with replicated_cluster(tmp_path_factory.mktemp("groups"), chroot) as made:
        yield made


def consumer_of(cluster: LocalCluster, topic: str, **settings: object) -> Consumer:
    """Create a group member with a short retry backoff. The default group is `g`."""
    values: dict[str, object] = {"group_id": "g", "retry_backoff_ms": BACKOFF_MS, **settings}
    return Consumer(topic, bootstrap_servers=cluster.addresses, **values)  # type: ignore[arg-type]  # keyword settings


def fill(cluster: LocalCluster, topic: str, values: list[bytes], partition: int = 0) -> None:
    with BatchProducer(cluster.addresses) as producer:
        for value in values:
            producer.send(
                topic, value, key=b"k" + value, headers=[("h", b"\x00\xff")], partition=partition
            )
        producer.flush(WAIT_TIMEOUT_S)


def handle(
    consumer: Consumer, on_record: Callable[[Record], object], done: Callable[[], bool]
) -> None:
    """Pass each record to the callback until `done()` returns true."""
    for record in consumer:
        on_record(record)
        if done():
            return


def progress(cluster: LocalCluster, topic: str, group: str = "g") -> GroupProgress:
    with cluster.admin() as admin:
        rows = admin.describe_group(group).partitions
    return next(row for row in rows if row.topic == topic and row.partition == 0)


def dead_letters(cluster: LocalCluster, topic: str, group: str = "g") -> list[DeadLetter]:
    with cluster.admin() as admin:
        return admin.list_dead_letters(topic, group)


def test_nacked_record_is_redelivered_with_backoff(cluster: LocalCluster) -> None:
    make_topic(cluster, "twice")
    fill(cluster, "twice", [b"0", b"1", b"2"])
    seen: list[tuple[bytes, int]] = []
    times_ms: list[float] = []
    with consumer_of(cluster, "twice", group_id="twice") as consumer:

        def on_record(record: Record) -> None:
            seen.append((record.value or b"", record.attempt))
            if record.value == b"1":
                times_ms.append(1000 * time.monotonic())
            if record.value == b"1" and record.attempt < 3:
                consumer.nack(record)
            else:
                consumer.ack(record)

        handle(consumer, on_record, lambda: len(seen) == 5)
        consumer.commit()
        assert consumer.committed("twice", 0) == 3
    assert sorted(seen) == [(b"0", 1), (b"1", 1), (b"1", 2), (b"1", 3), (b"2", 1)]
    waits_ms = [later - earlier for earlier, later in pairwise(times_ms)]
    assert waits_ms[0] >= 0.8 * BACKOFF_MS
    assert waits_ms[1] >= 0.8 * 2 * BACKOFF_MS
    assert dead_letters(cluster, "twice", "twice") == []


def wait_for_dead_letter(cluster: LocalCluster, topic: str, group: str) -> DeadLetter:
    (letter,) = until(lambda: dead_letters(cluster, topic, group), timeout_s=WAIT_TIMEOUT_S)
    return letter


def test_record_that_always_fails_is_dead_lettered_unchanged_and_alone(
    cluster: LocalCluster,
) -> None:
    make_topic(cluster, "always")
    fill(cluster, "always", [b"0", b"1", b"2"])
    attempts: list[int] = []
    acked: list[bytes | None] = []
    with consumer_of(cluster, "always", group_id="always") as consumer:

        def on_record(record: Record) -> None:
            if record.value == b"1":
                attempts.append(record.attempt)
                consumer.nack(record, reason="cannot")
            else:
                acked.append(record.value)
                consumer.ack(record)

        handle(consumer, on_record, lambda: len(attempts) == ATTEMPTS and len(acked) == 2)
        consumer.commit()
        letter = wait_for_dead_letter(cluster, "always", "always")
        until(lambda: consumer.committed("always", 0) == 3, timeout_s=WAIT_TIMEOUT_S)
    assert attempts == [1, 2, 3, 4]
    assert sorted(acked, key=str) == [b"0", b"2"]
    assert (letter.record.key, letter.record.value) == (b"k1", b"1")
    assert letter.headers == (("h", b"\x00\xff"),)
    assert (letter.topic, letter.partition, letter.offset) == ("always", 0, 1)
    assert (letter.group_id, letter.attempts, letter.reason) == ("always", ATTEMPTS, "cannot")
    assert progress(cluster, "always", "always").parked == 1
    assert redrive_and_consume(cluster, "always") == [b"1"]


def redrive_and_consume(cluster: LocalCluster, topic: str) -> list[bytes | None]:
    """Redrive twice, and return the values that the group then receives.

    The group has the same name as the topic. The second redrive must find nothing left to do.
    """
    with cluster.admin() as admin:
        count = admin.redrive(topic, topic).redriven
        again = admin.redrive(topic, topic)
        assert (again.redriven, again.already) == (0, count)
    came: list[bytes | None] = []
    with consumer_of(cluster, topic, group_id=topic, session_timeout_ms=None) as consumer:

        def are_all_back() -> bool:
            for record in consumer.poll(0.2):
                assert record.attempt == 1
                came.append(record.value)
                consumer.ack(record)
            consumer.commit()
            lag = consumer.lag()
            return lag.get(TopicPartition(topic, 0)) == 0 and len(came) >= count

        until(are_all_back, timeout_s=WAIT_TIMEOUT_S)
    return came


def test_failed_dead_letter_write_blocks_commit_and_shows_in_health(
    cluster: LocalCluster,
) -> None:
    make_topic(cluster, "full")
    with BatchProducer(cluster.addresses, raise_on_failure=True) as producer:
        for value in (b"0", b"1", b"2"):
            producer.send("full", value)
    with consumer_of(cluster, "full", group_id="full") as consumer, cluster.admin() as admin:
        taken: list[Record] = []
        until(lambda: add_to(taken, consumer, 3), timeout_s=WAIT_TIMEOUT_S)
        assert "full.full.dlq" not in admin.list_topics()
        consumer.reject(taken[0], reason="the first makes their topic")
        wait_for_dead_letter(cluster, "full", "full")
        admin.alter_topic(
            "full.full.dlq", {"cleanup.policy": "compact"}, accept_loss=True
        )  # needs keys
        consumer.reject(taken[1], reason="cannot")
        consumer.ack(taken[2])

        def is_stuck() -> bool:
            consumer.poll(0)
            return consumer.health().state == "stuck"

        until(is_stuck, timeout_s=WAIT_TIMEOUT_S)
        assert "1 record of full-0 cannot be dead-lettered" in consumer.health().why
        found = admin.describe_group("full")
        assert (found.health, found.partitions[0].committed) == ("stuck", 1)
        assert (found.partitions[0].parked, found.partitions[0].lost) == (1, 0)
        assert len(dead_letters(cluster, "full", "full")) == 1
        admin.alter_topic("full.full.dlq", {"cleanup.policy": "delete", "retention.ms": -1})
        until(lambda: progress(cluster, "full", "full").committed == 3, timeout_s=WAIT_TIMEOUT_S)
    assert [
        (letter.record.value, letter.reason) for letter in dead_letters(cluster, "full", "full")
    ] == [
        (b"0", "the first makes their topic"),
        (b"1", "cannot"),
    ]


def member(
    cluster: LocalCluster, topic: str, group: str, poison: str = ""
) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", _MEMBER, topic, group, poison, *cluster.addresses],
        stdout=subprocess.PIPE,
        text=True,
    )


def parse_deliveries(text: str) -> list[tuple[int, int, int]]:
    """Parse a member's output into (partition, offset, attempt) tuples."""
    rows = [line.split() for line in text.splitlines()]
    return [(int(row[0]), int(row[1]), int(row[2])) for row in rows if len(row) == 3]


def test_poison_record_is_dead_lettered_alone(cluster: LocalCluster) -> None:
    make_topic(cluster, "poison")
    fill(cluster, "poison", [b"0", b"1", b"bad", b"3", b"4", b"5"])
    handed: list[tuple[int, int, int]] = []
    parked: list[DeadLetter] = []
    while not parked:
        # The first crash may be charged to an earlier record whose ack had not been sent, so an
        # extra crash may be needed.
        assert len(handed) < 50
        handed += run_member_until_crash(cluster, parked)
    (letter,) = parked
    assert (letter.offset, letter.record.value, letter.attempts) == (2, b"bad", ATTEMPTS)
    attempts = [attempt for _, offset, attempt in handed if offset == 2]
    assert attempts == sorted(attempts)
    assert set(attempts) == {1, 2, 3, 4}
    with consumer_of(cluster, "poison", group_id="poison", session_timeout_ms=None) as consumer:
        until(lambda: ack_until_committed(consumer, "poison", 6), timeout_s=WAIT_TIMEOUT_S)
    assert len(dead_letters(cluster, "poison", "poison")) == 1
    with cluster.admin() as admin:  # a busy machine could expire the 1 s session
        admin.alter_group("poison", session_timeout_ms=10_000)
    assert redrive_and_consume(cluster, "poison") == [b"bad"]


def run_member_until_crash(
    cluster: LocalCluster, parked: list[DeadLetter]
) -> list[tuple[int, int, int]]:
    """Run a member until it crashes or a dead letter appears, and return its deliveries."""
    with member(cluster, "poison", "poison", "bad") as process:

        def is_over() -> bool:
            if process.poll() is not None:
                return True
            try:
                parked.extend(dead_letters(cluster, "poison", "poison"))
            except UnknownGroup:
                return False  # the first member has not joined yet
            return bool(parked)

        try:
            until(is_over, timeout_s=WAIT_TIMEOUT_S)
        finally:
            process.kill()
        return parse_deliveries(process.communicate()[0])


def ack_until_committed(consumer: Consumer, topic: str, end: int) -> bool:
    """Poll once and ack the records. Return True if the committed offset has reached `end`."""
    for record in consumer.poll(0.2):
        assert record.value != b"bad"
        consumer.ack(record)
    consumer.commit()
    return consumer.committed(topic, 0) == end


@pytest.mark.timeout(240)
def test_killing_member_and_coordinator_under_load_loses_no_records(cluster: LocalCluster) -> None:
    make_topic(cluster, "load", 3)
    seen: dict[int, set[int]] = {0: set(), 1: set(), 2: set()}
    victim = member(cluster, "load", "load")
    try:
        with consumer_of(cluster, "load", group_id="load", session_timeout_ms=1000) as consumer:
            with SteadyLoad(cluster.addresses, "load", 3) as load:

                def take() -> None:
                    for record in consumer.poll(0.1):
                        seen[record.partition].add(record.offset)
                        consumer.ack(record)

                def until_shared() -> bool:
                    take()
                    return 0 < len(consumer.assignment) < 3

                until(until_shared, timeout_s=WAIT_TIMEOUT_S)
                load.advance(20)
                coordinator = leaders(cluster, GROUPS_TOPIC)[coordinator_partition("load")]
                victim.kill()
                cluster.kill_broker(coordinator)

                def until_alone() -> bool:
                    take()
                    return len(consumer.assignment) == 3

                until(until_alone, timeout_s=WAIT_TIMEOUT_S)
                load.advance(20)
                cluster.start_broker(coordinator)
                load.advance(20)
            out, _ = victim.communicate(timeout=WAIT_TIMEOUT_S)
            # The killed member may have printed a record without acking it, so duplicates can
            # occur.
            for partition, offset, _ in parse_deliveries(out):
                seen[partition].add(offset)
            everything = set(range(load.rounds))

            def until_all() -> bool:
                take()
                return all(offsets >= everything for offsets in seen.values())

            until(until_all, timeout_s=WAIT_TIMEOUT_S)

            def until_committed() -> bool:
                take()  # if the short session expires, the last records are delivered again
                return all(consumer.committed("load", one) == load.rounds for one in seen)

            until(until_committed, timeout_s=WAIT_TIMEOUT_S)
    finally:
        victim.kill()
        victim.wait()


def test_a_rate_holds_after_its_coordinator_is_killed(cluster: LocalCluster) -> None:
    make_topic(cluster, "rated")
    fill(cluster, "rated", [b"job"] * 2_000)
    with consumer_of(cluster, "rated", group_id="rated", rate="20/s") as consumer:
        times: list[float] = []

        def has_taken(count: int) -> bool:
            for record in consumer.poll(0.1):
                times.append(time.monotonic())
                consumer.ack(record)
            return len(times) >= count

        until(lambda: has_taken(3), timeout_s=WAIT_TIMEOUT_S)
        coordinator = leaders(cluster, GROUPS_TOPIC)[coordinator_partition("rated")]
        cluster.kill_broker(coordinator)
        try:
            until(lambda: has_taken(30), timeout_s=WAIT_TIMEOUT_S)
            assert consumer.group_settings()["rate"] == "20/s"
        finally:
            cluster.start_broker(coordinator)
    # The first calls after the kill may have the old coordinator's permit, or an early one.
    assert times[29] - times[9] >= 0.75


def test_shared_group_processes_each_record_once(cluster: LocalCluster) -> None:
    make_topic(cluster, "shared")
    members = [
        consumer_of(cluster, "shared", group_id="shared", group_mode="shared") for _ in range(3)
    ]
    fill(cluster, "shared", [b"%d" % number for number in range(60)])
    took: list[list[int]] = [[], [], []]
    try:

        def round_of_polls() -> bool:
            for consumer, mine in zip(members, took, strict=True):
                for record in consumer.poll(0.2, 5):
                    mine.append(record.offset)
                    consumer.ack(record)
            return sum(map(len, took)) >= 60

        until(round_of_polls, timeout_s=WAIT_TIMEOUT_S)
        for consumer in members:
            consumer.commit()
        assert sorted(offset for mine in took for offset in mine) == list(range(60))
        assert members[0].committed("shared", 0) == 60
    finally:
        for consumer in members:
            consumer.close()


def add_to(taken: list[Record], consumer: Consumer, count: int) -> bool:
    """Poll once and add the records to `taken`. Return True once it has `count` records."""
    taken += consumer.poll(0.2, count - len(taken))
    return len(taken) == count


def test_close_releases_records_without_an_attempt_and_commit_keeps_metadata(
    cluster: LocalCluster,
) -> None:
    make_topic(cluster, "back")
    fill(cluster, "back", [b"%d" % number for number in range(10)])
    with consumer_of(cluster, "back", group_id="back") as consumer:
        taken: list[Record] = []
        until(lambda: add_to(taken, consumer, 10), timeout_s=WAIT_TIMEOUT_S)
        for record in taken[:4]:
            consumer.ack(record)
    assert progress(cluster, "back", "back").committed == 4
    with consumer_of(cluster, "back", group_id="back") as consumer:
        again: list[Record] = []
        until(lambda: add_to(again, consumer, 6), timeout_s=WAIT_TIMEOUT_S)
        assert [(record.offset, record.attempt) for record in again] == [
            (n, 1) for n in range(4, 10)
        ]
        consumer.commit({TopicPartition("back", 0): 7}, metadata="here")
        assert consumer.committed("back", 0) == 7
    row = progress(cluster, "back", "back")
    assert (row.committed, row.metadata) == (7, "here")


def test_replay_keeps_committed_offset_and_reset_moves_it(cluster: LocalCluster) -> None:
    make_topic(cluster, "replay")
    fill(cluster, "replay", [b"%d" % number for number in range(10)])
    with consumer_of(cluster, "replay", group_id="replay") as consumer:
        handled: list[int] = []

        def on_record(record: Record) -> None:
            handled.append(record.offset)
            consumer.ack(record)

        handle(consumer, on_record, lambda: len(handled) == 10)
        consumer.commit()
        again = [record.offset for record in consumer.replay("replay", {0: 2}, {0: 6})]
        assert again == [2, 3, 4, 5]
        assert consumer.committed("replay", 0) == 10
        with cluster.admin() as admin:
            admin.reset_group("replay", "replay", {0: 7}, force=True)
        handle(consumer, on_record, lambda: len(handled) == 13)
        assert handled[10:] == [7, 8, 9]
    with cluster.admin() as admin:
        assert admin.reset_group("replay", "replay", {0: 8}) == {0: 8}
    with consumer_of(cluster, "replay", group_id="replay") as consumer:
        handle(consumer, acking_callback(consumer, handled), lambda: len(handled) == 15)
    assert handled[13:] == [8, 9]


def test_member_continues_after_topic_is_recreated(cluster: LocalCluster) -> None:
    make_topic(cluster, "recreated", 2)
    fill(cluster, "recreated", [b"old"])
    with (
        consumer_of(cluster, "recreated", group_id="recreated") as consumer,
        cluster.admin() as admin,
    ):
        handled: list[int] = []
        handle(consumer, acking_callback(consumer, handled), lambda: len(handled) == 1)
        admin.delete_topic("recreated")
        until(
            lambda: consumer.poll(0.1) == [] == list(consumer.assignment), timeout_s=WAIT_TIMEOUT_S
        )
        until(lambda: "does not exist" in consumer.health().why, timeout_s=WAIT_TIMEOUT_S)
        make_topic(cluster, "recreated", 2)
        fill(cluster, "recreated", [b"new 0", b"new 1"], partition=1)
        values: list[object] = []

        def on_record(record: Record) -> None:
            values.append(record.value)
            consumer.ack(record)

        handle(consumer, on_record, lambda: len(values) == 2)
        consumer.commit()
        assert values == [b"new 0", b"new 1"]
        assert consumer.committed("recreated", 1) == 2


def acking_callback(consumer: Consumer, handled: list[int]) -> Callable[[Record], object]:
    """Return a callback that acks each record and appends its offset to `handled`."""

    def on_record(record: Record) -> None:
        handled.append(record.offset)
        consumer.ack(record)

    return on_record
