"""When a log loses its tail and reuses those offsets, no consumer skips the new records."""

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from ringlog.client import (
    Admin,
    BatchProducer,
    Consumer,
    FencedMember,
    LogDiverged,
    OffsetOutOfRange,
    Record,
    TopicPartition,
)
from ringlog.tools.launch.broker_process import BrokerProcess
from tests.fixtures.processes import CliBroker, ringlog
from tests.fixtures.waiting import until

TOPIC = "orders"
KEPT, OLD_END = 10, 20
"""The log has `OLD_END` records before it loses its tail, and `KEPT` records afterwards."""


def produce(address: str, word: str, count: int) -> list[bytes]:
    values = [f"{word} {number}".encode() for number in range(count)]
    with BatchProducer(bootstrap_servers=address) as producer:
        for delivery in [producer.send(TOPIC, value) for value in values]:
            delivery.result()
    return values


def read(consumer: Consumer, wanted: list[bytes], *, acks: bool) -> list[Record]:
    """Poll until every value in `wanted` has arrived, and return the records."""
    missing = set(wanted)
    records = []

    def has_all() -> bool:
        for record in consumer.poll(0.05):
            missing.discard(record.value)
            records.append(record)
            if acks:
                consumer.ack(record)
        return not missing

    until(has_all, timeout_s=20, what=lambda: sorted(missing))
    return records


def segment_of(broker: BrokerProcess) -> Path:
    (segment,) = (broker.data / f"{TOPIC}-0").glob("*.log")
    return segment


def power_cut(broker: BrokerProcess, kept_bytes: int) -> None:
    """Kill the broker and truncate its segment, like a power cut with `flush.policy=os`."""
    broker.kill()
    segment = segment_of(broker)
    segment.write_bytes(segment.read_bytes()[:kept_bytes])


def repair(broker: BrokerProcess, kept_bytes: int) -> None:
    broker.stop()
    segment = segment_of(broker)
    data = bytearray(segment.read_bytes())
    data[kept_bytes + 30] ^= 1
    segment.write_bytes(data)
    done = ringlog("log", "verify", broker.data, "--repair", "--truncate")
    assert b"LOSES offsets 10 to 20" in done.stdout, done


def refill_unseen(broker: BrokerProcess, count: int) -> list[bytes]:
    """Produce new records through a broker on another port, then restart the original broker.

    The running clients therefore never see the log before it has been refilled.
    """
    with CliBroker(broker.folder) as elsewhere:
        new = produce(elsewhere.address, "new", count)
    broker.start()
    return new


@pytest.mark.parametrize(("lose", "count"), [(power_cut, 25), (repair, 5)])
def test_no_consumer_skips_records_at_reused_offsets(
    broker_process: CliBroker, lose: Callable[[BrokerProcess, int], None], count: int
) -> None:
    """With 25 new records the log has grown past its old end. With 5 it is still shorter."""
    address = broker_process.address
    with Admin(bootstrap_servers=address) as admin, ExitStack() as stack:
        admin.create_topic(TOPIC, 1, config={"flush.policy": "os"})
        old = produce(address, "kept", KEPT)
        kept_bytes = segment_of(broker_process).stat().st_size
        old += produce(address, "lost", OLD_END - KEPT)

        def reader(group_id: str | None, mode: str | None = None) -> Consumer:
            consumer = Consumer(
                TOPIC,
                bootstrap_servers=address,
                group_id=group_id,
                group_mode=mode,
                auto_offset_reset="earliest",
            )
            return stack.enter_context(consumer)

        plain, idle, slow = reader(None), reader("idle"), reader("slow")
        groups = {"running": reader("running"), "shared": reader("shared", "shared")}
        for consumer in (idle, *groups.values()):
            read(consumer, old, acks=True)
            consumer.commit()
        idle.close()
        read(plain, old, acks=False)
        held = read(slow, old, acks=False)  # the coordinator has no acks for these records

        lose(broker_process, kept_bytes)
        new = refill_unseen(broker_process, count)

        with pytest.raises(LogDiverged, match=f"seek to offset {KEPT} "):
            read(plain, new, acks=False)
        plain.seek(TOPIC, 0, KEPT)
        read(plain, new, acks=False)
        slow.commit(held)
        for group_id, consumer in {**groups, "idle": reader("idle"), "slow": slow}.items():
            try:
                read(consumer, new, acks=True)
            except OffsetOutOfRange:
                # The member has fetched beyond the end before its group was rewound.
                assert KEPT + count < OLD_END
                read(consumer, new, acks=True)
            (row,) = admin.describe_group(group_id).partitions
            assert row.rewound == (0 if consumer is slow else OLD_END - KEPT), group_id


def poll_until_value(consumer: Consumer, value: bytes) -> Record:
    """Poll until the record with `value` arrives, and return it without acking it."""
    got: dict[bytes, Record] = {}

    def has_come() -> bool:
        got.update((record.value, record) for record in consumer.poll(0.05))
        return value in got

    until(has_come, timeout_s=20)
    return got[value]


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_acks_for_lost_records_do_not_apply_to_new_records(
    broker_process: CliBroker, mode: str
) -> None:
    address, partition = broker_process.address, TopicPartition(TOPIC, 0)
    with Admin(bootstrap_servers=address) as admin:
        admin.create_topic(TOPIC, 1, config={"flush.policy": "os"})
    produce(address, "kept", KEPT)
    kept_bytes = segment_of(broker_process).stat().st_size
    last = produce(address, "lost", OLD_END - KEPT)[-1]
    commits: list[bool] = []

    def commit(_partitions: object = None) -> None:
        try:
            consumer.commit({partition: OLD_END})
            commits.append(True)
        except FencedMember:
            commits.append(False)

    with Consumer(TOPIC, bootstrap_servers=address, group_id="g", group_mode=mode) as consumer:
        lost = poll_until_value(consumer, last)
        if mode == "ordered":
            consumer.subscribe(TOPIC, on_assign=commit)
        power_cut(broker_process, kept_bytes)
        new = poll_until_value(consumer, refill_unseen(broker_process, 25)[lost.offset - KEPT])
        assert (consumer.ack(lost), consumer.reject(lost)) == (False, False)
        assert consumer.ack(new)
        if mode == "ordered":
            assert set(commits) == {False}
            commit()
            assert commits[-1]


def test_restoring_a_backup_also_restores_group_offsets(
    broker_process: CliBroker, tmp_path: Path
) -> None:
    address = broker_process.address
    with Admin(bootstrap_servers=address) as admin:
        admin.create_topic(TOPIC, 1)

    def consume(wanted: list[bytes]) -> None:
        with Consumer(TOPIC, bootstrap_servers=address, group_id="idle") as consumer:
            read(consumer, wanted, acks=True)
            consumer.commit()

    consume(produce(address, "kept", KEPT))
    broker_process.stop()
    backup = shutil.copytree(broker_process.data, tmp_path / "backup")
    broker_process.start()
    consume(produce(address, "lost", OLD_END - KEPT))
    broker_process.stop()
    shutil.rmtree(broker_process.data)
    backup.rename(broker_process.data)
    broker_process.start()
    consume(produce(address, "new", 25))
