"""Compare ingest, a group and a replay with JSON values, written as the guides teach them.

Each read is timed from its first record, and a group's read ends with its commit. Every run adds up
a field of all values, and the sum is checked. In a group, every side calls a handler for that.
A worker's jobs are timed from the first call to the last, because ringlog's side is a process.
"""

import json
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

import confluent_kafka
import msgspec

from ringlog.client import BatchProducer, Consumer, Record
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.jobs.workers import worker_environment
from ringlog.tools.bench.peers import worker_job
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, invalid
from ringlog.tools.bench.peers.entrant import Entrant
from ringlog.tools.bench.peers.kafka_driver import CONSUME_RECORDS, QUEUE_RECORDS, SENDS_PER_POLL
from ringlog.tools.bench.peers.records import as_events

_Events = Sequence[dict[str, Any]]
_CODECS: dict[str, tuple[Callable[[object], object], Callable[[bytes], Any]]] = {
    "json": (json.dumps, json.loads),
    "msgspec": (msgspec.json.Encoder().encode, msgspec.json.Decoder().decode),
}


class _Function(NamedTuple):
    """What a worker's job calls."""

    name: str
    """A method of `worker_job.CallTally`."""
    takes_list: bool
    decode: Callable[[bytes], Any]
    """How Kafka's side makes a value."""


_decode_dict = msgspec.json.Decoder().decode
_decode_event = msgspec.json.Decoder(worker_job.Event).decode
_WORKER_JOBS = {
    "worker": _Function("add_dict", takes_list=False, decode=_decode_dict),
    "typed worker": _Function("add_dataclass", takes_list=False, decode=_decode_event),
    "batches": _Function("add_dicts", takes_list=True, decode=_decode_dict),
    "typed batches": _Function("add_dataclasses", takes_list=True, decode=_decode_event),
}


class _Tally:
    """The work of one read."""

    def __init__(self, events: _Events) -> None:
        self.left = len(events)
        self.total = 0
        self.began_s = 0.0
        self._events = events

    def handle(self, record: Record[Any]) -> None:
        self.began_s = self.began_s or time.perf_counter()
        self.total += record.value["id"]
        self.left -= 1

    def handle_value(self, value: dict[str, Any]) -> None:
        """The same work as `handle`, for a client whose messages have no parsed value."""
        self.began_s = self.began_s or time.perf_counter()
        self.total += value["id"]
        self.left -= 1

    def add(self, ids: list[int]) -> None:
        self.total += sum(ids)
        self.left -= len(ids)

    def rate(self) -> float:
        """Check what was read, and return records per second."""
        seconds = time.perf_counter() - self.began_s
        return _checked_rate(self._events, len(self._events) - self.left, self.total, seconds)


def _checked_rate(events: _Events, count: int, total: int, seconds: float) -> float:
    if count != len(events) or total != sum(event["id"] for event in events):
        raise invalid("the records that were read differ from those that were sent")
    return count / seconds


class _Jobs:
    """The jobs on one broker. The reads use the topic of the latest ingest."""

    def __init__(self, entrant: Entrant, events: _Events) -> None:
        self.address = entrant.server.address
        self.events = events
        self.topic = ""
        self._driver = entrant.driver

    def new_topic(self) -> str:
        self.topic = f"json-{uuid.uuid4().hex}"
        self._driver.create_topic(self.topic)
        return self.topic


class _RinglogJobs(_Jobs):
    def ingest(self) -> float:
        topic = self.new_topic()
        with BatchProducer(self.address, value_serializer="json") as producer:
            began_s = time.perf_counter()
            for event in self.events:
                producer.send(topic, event, event["host"])
            producer.flush(TIMEOUT_S)
            return len(self.events) / (time.perf_counter() - began_s)

    def run(self) -> float:
        tally = _Tally(self.events)
        with self._member() as consumer:
            consumer.run(tally.handle, until_end=True)
            return tally.rate()

    def poll(self) -> float:
        tally = _Tally(self.events)
        with self._member() as consumer:
            while tally.left > 0 and (records := consumer.poll(TIMEOUT_S)):
                handle = tally.handle
                for record in records:
                    handle(record)
                    consumer.ack(record)
            consumer.commit()
            return tally.rate()

    def work(self, function: _Function) -> float:
        words = ["worker", f"{worker_job.__name__}:tally.{function.name}"]
        words += ["--batch", str(CONSUME_RECORDS)] if function.takes_list else []
        words += ["--topic", self.topic, "--group", uuid.uuid4().hex, "--until-end"]
        expected = {worker_job.EXPECTED_VARIABLE: str(len(self.events))}
        done = subprocess.run(
            [sys.executable, "-m", "ringlog", *words],
            env=worker_environment(self.address) | expected,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise invalid(f"the worker has failed: {done.stderr[-500:]}")
        left, total, seconds = done.stdout.split()
        return _checked_rate(self.events, len(self.events) - int(left), int(total), float(seconds))

    def replay(self) -> float:
        tally = _Tally(self.events)
        with Consumer(bootstrap_servers=self.address, value_deserializer="json") as consumer:
            records = consumer.replay(self.topic, datetime.now(UTC) - timedelta(hours=1))
            tally.handle(next(records))
            tally.add([record.value["id"] for record in records])
            return tally.rate()

    def _member(self) -> Consumer[Any]:
        return Consumer(
            self.topic,
            group_id=uuid.uuid4().hex,
            bootstrap_servers=self.address,
            value_deserializer="json",
        )


class _KafkaJobs(_Jobs):
    """The clients have the settings of `KafkaDriver`."""

    def ingest(self, codec: str) -> float:
        topic = self.new_topic()
        encode, _ = _CODECS[codec]
        settings = {"acks": "all", "enable.idempotence": True, "linger.ms": 100}
        producer: Any = confluent_kafka.Producer(self._settings(settings))
        producer.list_topics(topic, TIMEOUT_S)
        # An idempotent producer waits half a second before it asks for its id.
        producer.produce(topic, encode(self.events[0]), self.events[0]["host"])
        producer.flush(TIMEOUT_S)
        began_s = time.perf_counter()
        for first in range(1, len(self.events), SENDS_PER_POLL):
            while len(producer) > QUEUE_RECORDS:
                producer.poll(0.001)
            for event in self.events[first : first + SENDS_PER_POLL]:
                producer.produce(topic, encode(event), event["host"])
            producer.poll(0)
        if left := producer.flush(TIMEOUT_S):
            raise invalid(f"Kafka did not acknowledge {left:,} records")
        return len(self.events) / (time.perf_counter() - began_s)

    @contextmanager
    def _reader(self, *, in_group: bool) -> Iterator[Any]:
        settings = {
            "group.id": uuid.uuid4().hex,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.queue.backoff.ms": 10,
        }
        consumer: Any = confluent_kafka.Consumer(self._settings(settings))
        with closing(consumer):
            if in_group:
                consumer.subscribe([self.topic])
            else:
                partition = confluent_kafka.TopicPartition
                consumer.assign([partition(self.topic, number, 0) for number in range(PARTITIONS)])
            yield consumer

    def work(self, function: _Function) -> float:
        tally = worker_job.CallTally(len(self.events))
        call, decode = getattr(tally, function.name), function.decode
        with self._reader(in_group=True) as consumer:
            while tally.left > 0:
                if not (messages := consumer.consume(min(CONSUME_RECORDS, tally.left), TIMEOUT_S)):
                    break
                if function.takes_list:
                    call([decode(message.value()) for message in messages])
                else:
                    for message in messages:
                        call(decode(message.value()))
            consumer.commit(asynchronous=False)
        return _checked_rate(self.events, len(self.events) - tally.left, tally.total, tally.seconds)

    def read(self, codec: str, *, in_group: bool) -> float:
        tally = _Tally(self.events)
        _, decode = _CODECS[codec]
        with self._reader(in_group=in_group) as consumer:
            while messages := consumer.consume(min(CONSUME_RECORDS, tally.left), TIMEOUT_S):
                tally.began_s = tally.began_s or time.perf_counter()
                if in_group:
                    handle = tally.handle_value
                    for message in messages:
                        handle(decode(message.value()))
                else:
                    tally.add([decode(message.value())["id"] for message in messages])
                if not tally.left:
                    break
            if in_group:
                consumer.commit(asynchronous=False)
            return tally.rate()

    def exercise(self) -> int:
        self.ingest("msgspec")
        self.read("msgspec", in_group=True)
        return len(self.events)

    def _settings(self, own: dict[str, Any]) -> dict[str, Any]:
        return {"bootstrap.servers": self.address, "log_level": 2, **own}


def measure(entrants: Sequence[Entrant], runs: int) -> dict[str, Comparison]:
    """Compare the first entrant, which is ringlog, with those that are Kafka."""
    events = as_events(entrants[0].rows)
    ours = _RinglogJobs(entrants[0], events)
    sides = {
        "ingest": [Side("ringlog", ours.ingest)],
        "group": [Side("ringlog, run", ours.run), Side("ringlog, poll", ours.poll)],
        **{job: [Side("ringlog", partial(ours.work, call))] for job, call in _WORKER_JOBS.items()},
        "replay": [Side("ringlog", ours.replay)],
    }
    for entrant in entrants:
        if not entrant.broker.is_jvm:
            continue
        theirs = _KafkaJobs(entrant, events)
        entrant.warm("JSON records", theirs.exercise)
        for codec in _CODECS:
            name = f"{entrant.broker.name}, {codec}"
            sides["ingest"].append(Side(name, partial(theirs.ingest, codec)))
            sides["group"].append(Side(name, partial(theirs.read, codec, in_group=True)))
            sides["replay"].append(Side(name, partial(theirs.read, codec, in_group=False)))
        for job, call in _WORKER_JOBS.items():
            sides[job].append(Side(f"{entrant.broker.name}, msgspec", partial(theirs.work, call)))
    value_bytes = len(msgspec.json.encode(events)) // len(events)
    run = partial(compare, runs=runs, records=len(events), value_bytes=value_bytes)
    return {job: run(f"{job}, with JSON values", sides[job]) for job in sides}
