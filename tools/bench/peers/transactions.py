"""Compare the rate of transactions on brokers that flush before they acknowledge.

One producer commits one transaction after another. Afterwards a consumer counts the records.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from confluent_kafka import Producer

from ringlog.client import BatchProducer
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.brokers import BROKERS, TRANSACTIONAL
from ringlog.tools.bench.peers.driver import TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.entrant import Entrant
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.process_usage import tree_cpu_s

TOPIC = "bench"

_Commit = Callable[[Sequence[Row]], None]


def measure(entrants: Sequence[Entrant], transaction_records: int, runs: int) -> Comparison:
    """Send the entrants' rows in each run, to those of them that are in `TRANSACTIONAL`."""
    entrants = [one for broker in TRANSACTIONAL for one in entrants if one.broker is broker]
    rows = entrants[0].rows
    size_bytes = total_value_bytes(rows)
    starts = range(0, len(rows), transaction_records)
    parts = [rows[at : at + transaction_records] for at in starts]
    with ExitStack() as stack:
        sides = []
        for one in entrants:
            one.driver.create_topic(TOPIC)
            connect = _native if one.broker is BROKERS["ringlog"] else _confluent
            commit = connect(stack, one.server.address)
            one.warm("transactions", partial(_exercise, commit, parts[0]))
            run = partial(_rate, commit, parts)
            sides.append(Side(one.broker.name, run, partial(_cpu_s, one.server.pid)))
        found = compare(
            f"{transaction_records:,} in each transaction",
            sides,
            runs=runs,
            records=len(rows),
            value_bytes=size_bytes // len(rows),
            settings={e.broker.name: e.broker.settings.partition("; offsets")[0] for e in entrants},
        )
    for one in entrants:
        if not one.broker.is_jvm:  # whose topic also has the records of its warm-up
            read_bytes = one.driver.consume(TOPIC, (runs + 1) * len(rows), Meter(one.server.pid))
            if read_bytes != (runs + 1) * size_bytes:
                raise invalid(f"{one.broker.name} did not deliver what was committed")
    return found


def _exercise(commit: _Commit, rows: list[Row]) -> int:
    """Commit mostly small transactions, which run the coordinator's code most often."""
    parts = [rows, *[rows[:10]] * 10]
    _rate(commit, parts)
    return sum(map(len, parts))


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
