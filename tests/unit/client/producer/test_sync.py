"""Tests for the public API of `BatchProducer`, against a scripted single-threaded broker."""

import contextlib
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from ringlog import speedups
from ringlog.client import BatchProducer, Delivery
from ringlog.client.errors import (
    BufferFull,
    ClientClosed,
    ClientForked,
    DeadlineExceeded,
    DeliveryFailed,
    DeliveryUnknown,
    InvalidArgument,
    NoBrokerReachable,
    RecordTooLarge,
    SerializationFailed,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.runtime import io_log
from tests.fixtures.interrupts import seconds_to_interrupt
from tests.fixtures.waiting import until
from tests.unit.client.scripted_broker import ScriptedBroker

ROOT = Path(__file__).parents[4]


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 1, "many": 8}) as running:
        yield running


@pytest.fixture
def producer(broker: ScriptedBroker) -> Iterator[BatchProducer]:
    with BatchProducer(broker.address) as running:
        yield running


def silent(request: RequestHeader, _count: int) -> object:
    """Never respond to a produce request."""
    return "drop" if request.api_key == ApiKey.PRODUCE else None


def test_send_returns_a_delivery_with_the_record_metadata(
    broker: ScriptedBroker, producer: BatchProducer
) -> None:
    delivery = producer.send("t", b"value", key=b"k", headers={"a": "b"}, timestamp_ms=7)
    meta = delivery.result(timeout=5)
    assert (meta.topic, meta.partition, meta.offset, meta.timestamp) == ("t", 0, 0, 7)
    (record,) = broker.logs[("t", 0)]
    assert (record.key, record.value, record.headers) == (b"k", b"value", (("a", b"b"),))
    assert record.timestamp == 7


def test_fast_path_and_slow_path_records_stay_in_order(
    broker: ScriptedBroker, producer: BatchProducer
) -> None:
    deliveries: list[Delivery] = []
    for number in range(3000):
        value = b"%d" % number
        if number % 7 == 0:
            deliveries.append(producer.send("t", value, key=b"k"))
        elif number % 11 == 0:
            deliveries.append(producer.send("t", value + b"x" * 3000))
        else:
            deliveries.append(producer.send("t", value))
    producer.flush(timeout=30)
    assert [one.result().offset for one in deliveries] == list(range(3000))
    assert [int((value or b"").rstrip(b"x")) for value in broker.values("t")] == list(range(3000))


def test_late_writer_falls_back_to_another_batch(
    broker: ScriptedBroker, producer: BatchProducer
) -> None:
    """Simulate a thread that claims a slot and is suspended until the batch has been sent."""
    for index, key in enumerate((None, b"k")):
        left = producer.send("t", b"x", key=b"k").batch
        assert left.wait(5)
        left.slots, left.packed = iter([1]), []
        producer._accumulator.sticky["t"] = left
        producer._send_path.topics["t"].open[0] = left
        assert producer.send("t", b"late", key=key).result(5).offset == 2 * index + 1
    assert broker.values("t") == [b"x", b"late"] * 2


def test_default_timestamp_is_the_batch_send_time(
    producer: BatchProducer,
) -> None:
    before = time.time_ns() // 1_000_000
    meta = producer.send("t", b"x").result(5)
    assert before <= meta.timestamp <= time.time_ns() // 1_000_000


def test_partitioning_by_key_and_by_explicit_number(
    producer: BatchProducer,
) -> None:
    keyed = {producer.send("many", b"x", key="k").result(5).partition for _ in range(5)}
    assert len(keyed) == 1
    assert producer.send("many", b"x", key="k", partition=6).result(5).partition == 6
    keyless = {producer.send("many", b"x").result(5).partition for _ in range(60)}
    assert len(keyless) > 3


def test_str_none_and_serialized_values(broker: ScriptedBroker) -> None:
    with BatchProducer(broker.address, value_serializer=lambda value: repr(value).encode()) as one:
        one.send("t", {"a": 1})
    with BatchProducer(broker.address) as other:
        other.send("t", "ü")
        other.send("t", None, key=b"tombstone")
    assert broker.values("t") == [b"{'a': 1}", b"\xc3\xbc", None]


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_batches_are_sent_compressed(broker: ScriptedBroker, codec) -> None:
    with BatchProducer(broker.address, compression=codec) as producer:
        for _ in range(100):
            producer.send("t", b"x" * 500)
    assert broker.values("t") == [b"x" * 500] * 100


@pytest.mark.parametrize(
    ("topic", "kwargs", "error"),
    [
        ("unheard-of", {}, UnknownTopic),
        ("", {}, InvalidArgument),
        ("t", {"partition": 1}, UnknownPartition),
        ("t", {"partition": -1}, UnknownPartition),
        ("t", {"partition": "0"}, InvalidArgument),
        ("t", {"timestamp_ms": -5}, InvalidArgument),
        ("t", {"timestamp_ms": 1.5}, InvalidArgument),
        ("t", {"key": 5.0}, InvalidArgument),
        ("t", {"headers": {"a": 5}}, InvalidArgument),
        ("t", {"value": 5}, InvalidArgument),
        ("t", {"value": b"x" * (11 << 20)}, RecordTooLarge),
    ],
)
def test_invalid_record_is_rejected_by_send(
    producer: BatchProducer, topic: str, kwargs: dict[str, object], error: type[Exception]
) -> None:
    value = kwargs.pop("value", b"x")
    with pytest.raises(error):
        producer.send(topic, value, **kwargs)  # type: ignore[arg-type]  # on purpose
    assert not producer._accumulator.live


def test_too_large_error_names_the_size_limit_and_setting(broker: ScriptedBroker) -> None:
    producer = BatchProducer(broker.address, delivery_timeout_ms=2_000)
    with pytest.raises(RecordTooLarge, match=r"1153\d{4} bytes .* at most 10485699") as caught:
        producer.send("t", b"x" * (11 << 20))
    producer.close()
    assert "max.message.bytes" in caught.value.hint
    small = BatchProducer("127.0.0.1:1", buffer_memory=2 << 20)
    with small, pytest.raises(RecordTooLarge, match="buffer_memory is 2097152"):
        small.send("t", b"x" * (3 << 20))


def test_serializer_error_names_the_serializer(broker: ScriptedBroker) -> None:
    def bad(_value: object) -> bytes:
        raise KeyError("id")

    producer = BatchProducer(broker.address, value_serializer=bad)
    with producer, pytest.raises(SerializationFailed):
        producer.send("t", 1)


def test_custom_partitioner(broker: ScriptedBroker) -> None:
    with BatchProducer(broker.address, partitioner=lambda key, n: len(key) % n) as producer:
        assert producer.send("many", b"x", key=b"12345").result(5).partition == 5
    wild = BatchProducer(broker.address, partitioner=lambda _key, n: n)
    with wild, pytest.raises(UnknownPartition, match="returned 8, but the topic has 8"):
        wild.send("many", b"x", key=b"k")


def test_partitioner_is_called_once_per_record(broker: ScriptedBroker) -> None:
    turns = iter(range(100))
    with BatchProducer(broker.address, partitioner=lambda _, n: next(turns) % n) as producer:
        sent = [producer.send("many", b"x", key=b"k") for _ in range(16)]
    assert [one.result(5).partition for one in sent] == [*range(8)] * 2


def test_partitioner_error_fails_only_its_record(broker: ScriptedBroker) -> None:
    def by_length(key: bytes, _partitions: int) -> int:
        return 1.0 if key == b"bad" else 1  # type: ignore[return-value]  # on purpose

    with BatchProducer(broker.address, partitioner=by_length) as producer:
        deliveries = [producer.send("many", b"x", key=b"good")]
        with pytest.raises(InvalidArgument, match=r"by_length returned 1\.0") as caught:
            producer.send("many", b"x", key=b"bad")
        assert "from 0 to 7" in caught.value.hint
        deliveries.append(producer.send("many", b"x", key=b"good"))
        assert [one.result(5).offset for one in deliveries] == [0, 1]


def test_no_application_code_runs_during_encoding(
    broker: ScriptedBroker, producer: BatchProducer
) -> None:
    class Bytes(bytes):
        def __len__(self) -> int:
            return threading.get_ident() // 0

    class Text(str):
        __slots__ = ()

        def encode(self, *_: object) -> bytes:
            raise ZeroDivisionError

    headers: dict[str, bytes | str | None] = {Text("a"): Bytes(b"b"), "c": Text("d")}
    producer.send("t", Bytes(b"value"), key=Bytes(b"k"), headers=headers).result(5)
    producer.send("t", Text("text")).result(5)
    first, second = broker.logs[("t", 0)]
    assert (first.key, first.value, second.value) == (b"k", b"value", b"text")
    assert first.headers == (("a", b"b"), ("c", b"d"))


def test_constructor_rejects_invalid_settings() -> None:
    for settings in ({"acks": 3}, {"partitioner": "x"}, {"linger_ms": -1}):
        with pytest.raises(InvalidArgument):
            BatchProducer("127.0.0.1:1", **settings)
    with pytest.raises(InvalidArgument):
        BatchProducer("nonsense")


def test_result_skips_the_linger_time(broker: ScriptedBroker) -> None:
    with BatchProducer(broker.address, linger_ms=60_000) as producer:
        for _ in range(20):
            producer.send("t", b"x")
            producer.send("t", b"x").result(5)
        producer.send("t", b"x")
        producer.flush(5)
        assert producer.metrics().records_sent == 41


def test_first_send_without_a_broker_reports_the_reason() -> None:
    producer = BatchProducer("127.0.0.1:1", bootstrap_timeout_ms=200)
    with producer, pytest.raises(NoBrokerReachable, match="refused"):
        producer.send("t", b"x")


def test_buffer_memory_is_enforced(broker: ScriptedBroker) -> None:
    broker.script = silent
    settings = {"buffer_memory": 64 << 10, "batch_bytes": 16 << 10, "max_block_ms": 100}
    producer = BatchProducer(broker.address, **settings)  # type: ignore[arg-type]  # by name

    def knows_topic():
        with contextlib.suppress(DeadlineExceeded):  # the lookup can take longer than max_block_ms
            return producer.send("t", b"x")

    def flood() -> None:
        for _ in range(1000):
            producer.send("t", b"x" * 1000)

    until(knows_topic)
    with pytest.raises(BufferFull):
        flood()
    with pytest.raises(DeadlineExceeded):
        producer.close(0)


def test_flush_counts_pending_deliveries_and_close_aborts_them(
    broker: ScriptedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    broker.script = silent
    producer = BatchProducer(broker.address)
    deliveries = [producer.send("t", b"x") for _ in range(3)]
    until(lambda: ApiKey.PRODUCE in broker.seen)
    with pytest.raises(DeadlineExceeded, match="3 deliveries are still pending"):
        producer.flush(0.05)
    with caplog.at_level(logging.WARNING, "ringlog.client"), pytest.raises(DeadlineExceeded):
        producer.close(0.05)
    kinds = {type(one.exception(timeout=5)) for one in deliveries}
    assert kinds <= {DeliveryUnknown, ClientClosed}
    assert isinstance(deliveries[0].exception(), DeliveryUnknown)
    io_log.flush()
    assert "record(s) to t-0" in caplog.text


def test_send_after_close_is_rejected(broker: ScriptedBroker) -> None:
    producer = BatchProducer(broker.address)
    producer.send("t", b"x")
    producer.close()
    for topic in ("t", "many"):
        with pytest.raises(ClientClosed):
            producer.send(topic, b"x")
    producer.close()
    producer.flush()
    assert broker.values("t") == [b"x"]


def test_ctrl_c_in_a_with_block_shortens_the_flush(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.network.shutdown.INTERRUPTED_S", 0.05)
    broker.script = silent
    began = time.monotonic()

    def interrupted() -> None:
        with BatchProducer(broker.address) as producer:
            producer.send("t", b"x")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert time.monotonic() - began < 5


def test_ctrl_c_interrupts_a_wait_within_100_ms(broker: ScriptedBroker) -> None:
    broker.script = silent
    producer = BatchProducer(broker.address)
    delivery = producer.send("t", b"x")
    for call in (lambda: delivery.result(30), lambda: producer.flush(30)):
        # Take the best of several runs, because a busy machine can stall any one of them.
        assert min(seconds_to_interrupt(call) for _ in range(3)) < 0.1
    with pytest.raises(DeadlineExceeded):
        producer.close(0)


def test_concurrent_sends_keep_per_thread_order(broker: ScriptedBroker) -> None:
    with BatchProducer(broker.address, batch_size=64) as producer:

        def work(number: int) -> None:
            for index in range(2000):
                producer.send("t", b"%d:%05d" % (number, index))

        threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    values = [value or b"" for value in broker.values("t")]
    assert len(values) == 8000
    for number in range(4):
        mine = [value for value in values if value.startswith(b"%d:" % number)]
        assert len(mine) == 2000
        assert mine == sorted(mine)


def test_acks_0_and_1(broker: ScriptedBroker) -> None:
    with BatchProducer(broker.address, acks=0) as producer:
        assert producer.send("t", b"none").result(5).offset == -1
    with BatchProducer(broker.address, acks=1) as producer:
        assert producer.send("t", b"one").result(5).offset == 1
    assert broker.values("t") == [b"none", b"one"]


def test_new_partitions_and_a_deleted_topic_are_noticed(broker: ScriptedBroker) -> None:
    with BatchProducer(broker.address, metadata_max_age_ms=50) as producer:
        producer.send("t", b"x").result(5)
        broker.topics["t"] = 2
        waiting = threading.Event()
        for _ in range(200):
            if producer._send_path.topics["t"].partitions == 2:
                break
            waiting.wait(0.02)
        assert producer.send("t", b"x", partition=1).result(5).partition == 1
        del broker.topics["t"]
        for _ in range(200):
            if "t" not in producer._send_path.topics:
                break
            waiting.wait(0.02)
        with pytest.raises(UnknownTopic):
            producer.send("t", b"x")


def test_forked_child_cannot_wait_for_the_parents_records(
    broker: ScriptedBroker,
) -> None:
    producer = BatchProducer(broker.address, linger_ms=60_000)
    producer.send("t", b"x").result(5)
    broker.script = silent
    producer.send("t", b"under way")
    while broker.seen[-1] is not ApiKey.PRODUCE or len(producer._accumulator.live) != 1:
        threading.Event().wait(0.005)
    # Leave a batch open. The child must not append to its copy of it.
    waiting = producer.send("t", b"lingering")
    child = os.fork()
    if child == 0:
        refused = 0
        for call in (lambda: waiting.result(1), lambda: waiting.add_done_callback(print)):
            try:
                call()
            except ClientForked:
                refused += 1
        producer.close(1)
        os._exit(0 if refused == 2 else 1)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert not waiting.done()
    with pytest.raises(DeadlineExceeded):
        producer.close(0)


def test_program_exit_flushes_the_producer(broker: ScriptedBroker) -> None:
    program = (
        "import sys; from ringlog.client import BatchProducer\n"
        "producer = BatchProducer(sys.argv[1], linger_ms=60000)\n"
        "for number in range(2500): producer.send('t', b'%d' % number)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, broker.address],
        cwd=ROOT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr.strip()) == (0, speedups.slowness_warning() or "")
    assert len(broker.values("t")) == 2500


def test_import_is_lazy_and_loads_no_cli_dependencies() -> None:
    program = (
        "import sys; before = set(sys.modules)\n"
        "import ringlog.client\n"
        "new = set(sys.modules) - before\n"
        "assert not {'zmq', 'lz4', 'msgspec'} & new, new\n"
        "from ringlog.client import Admin, BatchProducer, Delivery, RecordMetadata\n"
        "from ringlog.client import TopicPartition\n"
        "from ringlog.client import RinglogError\n"
        "assert not {'click', 'rich', 'kazoo', 'asyncio'} & set(sys.modules)\n"
        "assert 'BatchProducer' in dir(ringlog.client)\n"
        "try: ringlog.client.Nonsense\n"
        "except AttributeError: pass\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=ROOT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")


def test_newly_added_partition_accepts_records_immediately(broker: ScriptedBroker) -> None:
    with BatchProducer(broker.address) as producer:
        producer.send("t", b"x").result(5)
        broker.topics["t"] = 3
        assert producer.send("t", b"x", partition=2).result(5).partition == 2


def test_send_error_has_no_internal_exception_as_its_context(producer: BatchProducer) -> None:
    with pytest.raises(UnknownTopic) as caught:
        producer.send("none", b"")
    assert caught.value.__context__ is None


def test_concurrent_close_waits_for_the_records_and_aborts_none(
    broker: ScriptedBroker, producer: BatchProducer
) -> None:
    broker.script = silent
    delivery = producer.send("t", b"v")

    def close_again(_producer: BatchProducer, _timeout: float | None) -> None:
        with mock.patch.object(BatchProducer, "flush", flush), pytest.raises(DeadlineExceeded):
            producer.close(0)
        assert not delivery.done()

    flush = BatchProducer.flush
    with mock.patch.object(BatchProducer, "flush", close_again), pytest.raises(DeliveryFailed):
        producer.close()
    assert delivery.done()
