"""`ringlog bench pipeline`: a stage with `output`, and an idempotent batch sink.

Every side of the stage applies the same function to the same JSON events. A run is timed from its
first call until its last record is finished. The outputs of each side's last run are counted.
"""

import json
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import confluent_kafka
import msgspec
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker

from ringlog.client import BatchProducer, Consumer, InvalidArgument, Record
from ringlog.idempotency import SQLiteStore, idempotent
from ringlog.sqlalchemy import SQLAlchemyStore
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.driver import TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.entrant import Entrant
from ringlog.tools.bench.peers.records import Row, as_events

INPUT = "events"
KEYS = 97
BAD_EVERY = 12
TRANSACTION_RECORDS = 10_000
"""For Kafka's loop. With fewer, it would mostly wait for its commits."""

_Event = dict[str, Any]
_Sink = Callable[[list[Record[_Event]]], object]
_CODECS: dict[str, tuple[Callable[[object], object], Callable[[bytes], Any]]] = {
    "json": (json.dumps, json.loads),
    "msgspec": (msgspec.json.Encoder().encode, msgspec.json.Decoder().decode),
}


class _Run:
    """One run's function and clock."""

    def __init__(self, *, has_bad: bool = False) -> None:
        self.began_s = 0.0
        self._has_bad = has_bad

    def summarize(self, event: _Event) -> _Event:
        self.began_s = self.began_s or time.perf_counter()
        if self._has_bad and event["id"] % BAD_EVERY == BAD_EVERY - 1:
            raise ValueError("a line that cannot be parsed")
        return {"id": event["id"], "host": event["host"], "size": len(event["line"])}

    def rate(self, count: int) -> float:
        return count / (time.perf_counter() - self.began_s)


class _Pipeline:
    """The runs on one broker, each with a new group."""

    def __init__(self, entrant: Entrant, events: Sequence[_Event]) -> None:
        self.count = len(events)
        self._entrant = entrant
        self._address = entrant.server.address
        self._outputs: dict[str, tuple[str, int]] = {}
        """For each kind of run, its last topic and how many records that must have."""
        entrant.driver.create_topic(INPUT)
        rows: list[Row] = [
            (msgspec.json.encode(one), b"%d" % (one["id"] % KEYS), None) for one in events
        ]
        entrant.driver.produce(INPUT, rows, Meter(entrant.server.pid))

    def _new_output(self, kind: str, count: int) -> str:
        self._entrant.driver.create_topic(topic := f"out-{uuid.uuid4().hex}")
        self._outputs[kind] = topic, count
        return topic

    def check_outputs(self) -> None:
        for kind, (topic, count) in self._outputs.items():
            if self._entrant.broker.is_jvm:  # this fails if records are missing
                self._entrant.driver.consume(topic, count, Meter(self._entrant.server.pid))
                continue
            with Consumer(bootstrap_servers=self._address) as reader:
                if (stored := sum(1 for _ in reader.replay(topic))) != count:
                    raise invalid(f"{kind} stored {stored:,} records instead of {count:,}")

    def _member(self) -> Consumer[Any]:
        return Consumer(
            INPUT,
            group_id=uuid.uuid4().hex,
            bootstrap_servers=self._address,
            value_deserializer="json",
        )

    def with_output(self, *, has_bad: bool = False) -> float:
        run = _Run(has_bad=has_bad)
        bad = self.count // BAD_EVERY if has_bad else 0
        topic = self._new_output(f"output with {bad} bad records", self.count - bad)
        with self._member() as consumer:
            consumer.run(lambda record: run.summarize(record.value), until_end=True, output=topic)
            return run.rate(self.count)

    def forwarding(self) -> float:
        run = _Run()
        topic = self._new_output("forwarding", self.count)

        def forward(record: Record[_Event]) -> None:
            event = run.summarize(record.value)
            producer.send(topic, event, record.key, timestamp_ms=record.timestamp)

        with (
            BatchProducer(self._address, value_serializer="json") as producer,
            self._member() as consumer,
        ):
            consumer.run(forward, until_end=True)
            return run.rate(self.count)

    def kafka_loop(self, codec: str) -> float:
        run = _Run()
        topic = self._new_output(codec, self.count)
        encode, decode = _CODECS[codec]
        both = {"bootstrap.servers": self._address, "log_level": 2}
        # With the default backoffs, the clients would mostly sleep.
        sending = {"transactional.id": topic, "retry.backoff.ms": 1}
        reading = {"group.id": topic, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 10}
        producer: Any = confluent_kafka.Producer(both | sending)
        producer.init_transactions(TIMEOUT_S)
        producer.list_topics(topic, TIMEOUT_S)
        consumer: Any = confluent_kafka.Consumer(both | reading | {"enable.auto.commit": False})
        left = self.count
        with closing(consumer):
            consumer.subscribe([INPUT])
            while left:
                if not (messages := consumer.consume(min(TRANSACTION_RECORDS, left), TIMEOUT_S)):
                    raise invalid(f"Kafka did not deliver {left:,} records")
                producer.begin_transaction()
                for one in messages:
                    value = encode(run.summarize(decode(one.value())))
                    producer.produce(topic, value, one.key(), timestamp=one.timestamp()[1])
                offsets = consumer.position(consumer.assignment())
                group = consumer.consumer_group_metadata()
                producer.send_offsets_to_transaction(offsets, group, TIMEOUT_S)
                producer.commit_transaction(TIMEOUT_S)
                left -= len(messages)
            return run.rate(self.count)

    def exercise_kafka(self) -> int:
        self.kafka_loop("msgspec")
        return self.count

    def load(self, sink: _Sink) -> float:
        run = _Run()

        def store(records: list[Record[_Event]]) -> None:
            run.began_s = run.began_s or time.perf_counter()
            sink(records)

        with self._member() as consumer:
            consumer.run_batches(store, until_end=True)
            return run.rate(self.count)


def _rows(records: list[Record[_Event]]) -> list[_Event]:
    return [one.value for one in records]


def _check_rows(stored: object, count: int) -> None:
    if stored != count:
        raise invalid(f"the table has {stored} rows instead of {count:,}")


def _into_sqlite(pipeline: _Pipeline, folder: Path, *, is_idempotent: bool) -> float:
    def insert(records: list[Record[_Event]]) -> None:
        database.executemany("INSERT INTO events VALUES (:id, :host, :line)", _rows(records))

    def plain(records: list[Record[_Event]]) -> None:
        database.execute("BEGIN IMMEDIATE")
        insert(records)
        database.commit()

    path = folder / "sink.db"
    with SQLiteStore(path) as store:
        database = store.connection
        database.execute("CREATE TABLE events (id INTEGER, host TEXT, line TEXT)")
        rate = pipeline.load(idempotent(store, name="load")(insert) if is_idempotent else plain)
        _check_rows(database.execute("SELECT count(*) FROM events").fetchone()[0], pipeline.count)
    path.unlink()
    return rate


def _into_database(pipeline: _Pipeline, url: str, *, is_idempotent: bool) -> float:
    def insert(records: list[Record[_Event]]) -> None:
        store.session.execute(events.insert(), _rows(records))

    def plain(records: list[Record[_Event]]) -> None:
        with sessions.begin() as session:
            session.execute(events.insert(), _rows(records))

    engine = sa.create_engine(url)
    sessions = sessionmaker(engine)
    metadata = sa.MetaData()
    columns = sa.Column("id", sa.Integer), sa.Column("host", sa.Text), sa.Column("line", sa.Text)
    events = sa.Table("events", metadata, *columns)
    store = SQLAlchemyStore(sessions, metadata)
    with _tables(engine, metadata):
        rate = pipeline.load(idempotent(store, name="load")(insert) if is_idempotent else plain)
        with sessions() as session:
            _check_rows(session.scalar(sa.func.count(events.c.id).select()), pipeline.count)
    return rate


@contextmanager
def _tables(engine: sa.Engine, metadata: sa.MetaData) -> Iterator[None]:
    if any(map(sa.inspect(engine).has_table, metadata.tables)):
        raise InvalidArgument("this database is in use", hint="name an empty database")
    metadata.create_all(engine)
    try:
        yield
    finally:
        metadata.drop_all(engine)
        engine.dispose()


def measure(
    entrants: Sequence[Entrant], folder: Path, database_url: str | None, runs: int
) -> dict[str, Comparison]:
    """The first entrant is ringlog, and any other is Kafka."""
    events = as_events(entrants[0].rows)
    ours, *theirs = pipelines = [_Pipeline(one, events) for one in entrants]
    stage = [Side("output", ours.with_output), Side("forwarding", ours.forwarding)]
    for entrant, pipeline in zip(entrants[1:], theirs, strict=True):
        entrant.warm("a transactional loop", pipeline.exercise_kafka)
        name = entrant.broker.name
        stage += [Side(f"{name}, {one}", partial(pipeline.kafka_loop, one)) for one in _CODECS]
    with_bad = Side("one bad in twelve", partial(ours.with_output, has_bad=True))
    sides = {"a JSON stage": stage, "bad records": [with_bad, stage[0]]}
    sinks = {"sqlite": partial(_into_sqlite, ours, folder)}
    if database_url is not None:
        name = f"SQLAlchemy, {sa.make_url(database_url).get_backend_name()}"
        sinks[name] = partial(_into_database, ours, database_url)
    for name, sink in sinks.items():
        sides[f"a batch sink, {name}"] = [
            Side("idempotent", partial(sink, is_idempotent=True)),
            Side("plain", partial(sink, is_idempotent=False)),
        ]
    value_bytes = len(msgspec.json.encode(events)) // len(events)
    run = partial(compare, runs=runs, records=len(events), value_bytes=value_bytes)
    found = {what: run(what, own) for what, own in sides.items()}
    for pipeline in pipelines:
        pipeline.check_outputs()
    return found
