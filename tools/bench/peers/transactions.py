"""Compare the rate of transactions on brokers that flush before they acknowledge.

One producer commits one transaction after another. Afterwards a consumer counts the records.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Producer

from ringlog.client import BatchProducer
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.brokers import BROKERS, Broker
from ringlog.tools.bench.peers.driver import TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.process_usage import tree_cpu_s
from ringlog.tools.bench.workdir import working_directory

TOPIC = "bench"
ENTRANTS = [BROKERS[name] for name in ("kafka-listener", "kafka-flush", "ringlog")]

_Commit = Callable[[Sequence[Row]], None]


def measure(
    folder: Path | None,
    *,
    brokers: Sequence[Broker],
    rows: list[Row],
    transaction_records: int,
    runs: int,
    warm_up: float,
) -> Comparison:
    """Send `rows` in each run. A JVM first commits transactions for `warm_up` seconds."""
    starts = range(0, len(rows), transaction_records)
    parts = [rows[at : at + transaction_records] for at in starts]
    with ExitStack() as stack:
        size_bytes = total_value_bytes(rows)
        workdir = stack.enter_context(working_directory(folder, (runs + 1) * size_bytes))
        sides, drivers = [], []
        for number, broker in enumerate(brokers):
            (home := workdir / str(number)).mkdir()
            server = stack.enter_context(broker.start(home))
            driver = stack.enter_context(closing(server.connect(server.address)))
            connect = _native if broker is BROKERS["ringlog"] else _confluent
            driver.create_topic(TOPIC)
            commit = connect(stack, server.address)
            run, until_s = partial(_rate, commit, parts), time.monotonic() + warm_up
            while broker.is_jvm and time.monotonic() < until_s:
                _rate(commit, [part[:10] for part in parts[:100]])
                run()
            if not broker.is_jvm:
                drivers.append((broker, server, driver))
            sides.append(Side(broker.name, run, partial(_cpu_s, server.pid)))
        found = compare(
            f"{transaction_records:,} in each transaction",
            sides,
            runs=runs,
            records=len(rows),
            value_bytes=size_bytes // len(rows),
            settings={one.name: one.settings.partition("; offsets")[0] for one in brokers},
        )
        for broker, server, driver in drivers:
            read_bytes = driver.consume(TOPIC, (runs + 1) * len(rows), Meter(server.pid))
            if read_bytes != (runs + 1) * size_bytes:
                raise invalid(f"{broker.name} did not deliver what was committed")
        return found


def _cpu_s(server_pid: int) -> float:
    return time.process_time() + tree_cpu_s(server_pid)


def _rate(commit: _Commit, parts: list[list[Row]]) -> float:
    began_s = time.perf_counter()
    for part in parts:
        commit(part)
    return sum(map(len, parts)) / (time.perf_counter() - began_s)


def _native(stack: ExitStack, address: str) -> _Commit:
    producer = stack.enter_context(BatchProducer(address, transactional_id="bench"))

    def commit(rows: Sequence[Row]) -> None:
        with producer.transaction() as transaction:
            for value, key, headers in rows:
                transaction.send(TOPIC, value, key, headers)

    return commit


def _confluent(_stack: ExitStack, address: str) -> _Commit:
    # With the default backoff, the client would mostly sleep while its last transaction finishes.
    settings = {"transactional.id": "bench", "retry.backoff.ms": 1, "log_level": 2}
    producer: Any = Producer({"bootstrap.servers": address, **settings})
    producer.init_transactions(TIMEOUT_S)
    producer.list_topics(TOPIC, TIMEOUT_S)

    def commit(rows: Sequence[Row]) -> None:
        producer.begin_transaction()
        for value, key, headers in rows:
            producer.produce(TOPIC, value, key, headers=headers)
        producer.commit_transaction(TIMEOUT_S)

    return commit
