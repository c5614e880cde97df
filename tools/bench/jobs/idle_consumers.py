"""`ringlog bench idle-consumers`: what many consumers cost while no record arrives.

Each consumer is the only member of its group, so each has all partitions of the topic. They wait
in `run`, in threads of this process. Every case has a new broker. One record before the measurement
and one after it prove that all consumers were reading in between.
"""

import resource
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

SETTLE_S = 10
"""The longest wait before the measurement, in which the first record's acks are stored."""
_COLUMNS = {
    "broker_percent": "Broker, % of a core",
    "broker_mib": "Added to the broker, MiB",
    "consumer_percent": "Each consumer, % of a core",
}


def measure(folder: Path | None, *, consumers: int, seconds: int) -> Grid:
    """Measure a tenth of the consumers and all of them, in both group modes."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError):  # the hard limit can be "unlimited", which Linux refuses here
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    rows = {}
    for mode in ("ordered", "shared"):
        for count in sorted({max(consumers // 10, 1), consumers}):
            with (
                working_directory(folder, count * 4096) as workdir,
                running_process(BrokerProcess(workdir)) as broker,
            ):
                rows[f"{count:,}, {mode}"] = _idle(broker, mode, count, seconds)
    return Grid("Idle consumers", _COLUMNS, rows)


def _idle(broker: BrokerProcess, mode: str, count: int, seconds: int) -> dict[str, float]:
    with Admin(broker.address) as admin:
        admin.create_topic(TOPIC, PARTITIONS)
    empty_bytes = usage_of(broker.pid).rss_bytes
    handled, meter = threading.Semaphore(0), Meter(broker.pid)
    with ThreadPoolExecutor(count) as threads, ExitStack() as stack:
        running = []
        for number in range(count):
            consumer = Consumer(
                TOPIC, group_id=f"idle-{number}", group_mode=mode, bootstrap_servers=broker.address
            )
            stack.enter_context(consumer)
            running.append(threads.submit(consumer.run, lambda _: handled.release()))

        def reach_all() -> None:
            with BatchProducer(broker.address) as producer:
                producer.send(TOPIC, b"")
            for reached in range(count):
                if not handled.acquire(timeout=TIMEOUT_S):
                    errors = {repr(one.exception()) for one in running if one.done()}
                    problem = f"only {reached:,} of {count:,} consumers got a record"
                    raise invalid("; ".join([problem, *errors]))

        reach_all()
        time.sleep(min(seconds, SETTLE_S))
        with meter.measuring(1):
            time.sleep(seconds)
        added_bytes = usage_of(broker.pid).rss_bytes - empty_bytes
        reach_all()
    elapsed_us, consumers_us, broker_us = meter.costs[-1]
    return {
        "broker_percent": 100 * broker_us / elapsed_us,
        "broker_mib": added_bytes / 2**20,
        "consumer_percent": 100 * consumers_us / elapsed_us / count,
    }
