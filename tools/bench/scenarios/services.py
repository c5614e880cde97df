"""`ringlog bench delivery` and `idle-member`: what single records and many partitions cost.

Every case has a new broker, one producer and a group with one member. The clients run in this
process. The member has acknowledged a record of every partition before the measurement starts.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.bench.cluster_processes import TOPIC_TIMEOUT_MS, running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers import records as samples
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

PAUSE_S = 0.05
"""The pause between records when CPU time is measured, so that they share no work."""
WARM_UP_RECORDS = 20
SETTLE_S = 50
"""The longest wait before idle time is measured. For up to about 35 s after the records were sent,
checkpoints of the journal flush every partition, and that is not idle work."""


class _Service(NamedTuple):
    producer: BatchProducer
    consumer: Consumer
    partitions: int
    meter: Meter

    def receive(self, count: int) -> None:
        while count > 0:
            if not (batch := self.consumer.poll(TIMEOUT_S)):
                raise invalid(f"ringlog did not deliver {count:,} records")
            for record in batch:
                self.consumer.ack(record)
            count -= len(batch)

    def deliver(self, rows: list[samples.Row], pause_s: float) -> list[float]:
        """Send each row to the next partition and receive it. Return the seconds that each took."""
        seconds = []
        for number, row in enumerate(rows):
            time.sleep(pause_s)
            began_s = time.perf_counter()
            self.producer.send(TOPIC, *row, partition=number % self.partitions).result(TIMEOUT_S)
            self.receive(1)
            seconds.append(time.perf_counter() - began_s)
        return seconds


@contextmanager
def _service(folder: Path | None, partitions: int, mode: str = "ordered") -> Iterator[_Service]:
    settings = {"RINGLOG_MAX_PARTITIONS": str(partitions + 1000)}
    with (
        working_directory(folder, partitions * 4096) as workdir,
        running_process(BrokerProcess(workdir, settings=settings)) as broker,
        BatchProducer(broker.address) as producer,
    ):
        with Admin(broker.address, request_timeout_ms=TOPIC_TIMEOUT_MS) as admin:
            admin.create_topic(TOPIC, partitions)
        for partition in range(partitions):
            producer.send(TOPIC, b"", partition=partition)
        producer.flush(TIMEOUT_S)
        with Consumer(
            TOPIC,
            bootstrap_servers=broker.address,
            group_id=TOPIC,
            group_mode=mode,
            auto_offset_reset="earliest",
        ) as consumer:
            service = _Service(producer, consumer, partitions, Meter(broker.pid))
            service.receive(partitions)
            consumer.commit()
            service.deliver(samples.real(WARM_UP_RECORDS), 0)
            yield service


def measure_delivery(folder: Path | None, *, records: int, partitions: int) -> dict[str, Grid]:
    """Measure a record's CPU time at few and many partitions, and its delay in both group modes."""
    rows, cpu, delay = samples.real(records), {}, {}
    for count in dict.fromkeys((PARTITIONS, partitions)):
        with _service(folder, count) as service, service.meter.measuring(records):
            service.deliver(rows, PAUSE_S)
        _, clients_us, broker_us = service.meter.costs[-1]
        cpu[f"{count:,} partitions"] = {
            "clients_ms": clients_us / 1000,
            "broker_ms": broker_us / 1000,
            "ms": (clients_us + broker_us) / 1000,
        }
    for mode in ("ordered", "shared"):
        with _service(folder, PARTITIONS, mode) as service:
            delay[mode] = {"ms": 1000 * median(service.deliver(rows, 0))}
    for cases in (list(cpu.values()), list(delay.values())):
        for case in cases:
            case["ratio"] = case["ms"] / cases[0]["ms"]
    parts = {"clients_ms": "Clients, ms", "broker_ms": "Broker, ms", "ms": "Both, ms"}
    ratio = {"ratio": "This / first row"}
    return {
        "cpu": Grid("CPU time for one record", parts | ratio, cpu),
        "back_to_back": Grid("Send to delivery, back to back", {"ms": "p50, ms"} | ratio, delay),
    }


def measure_idle_member(folder: Path | None, *, partitions: int, seconds: int) -> dict[str, Grid]:
    """Measure the CPU use of a member that waits in `poll`, and that of its broker."""
    with _service(folder, partitions) as service:
        service.producer.close()
        service.consumer.poll(min(5 * seconds, SETTLE_S))
        with service.meter.measuring(1):
            service.consumer.poll(seconds)
    elapsed_us, *cpu_us = service.meter.costs[-1]
    columns = {"member_percent": "Member, % of a core", "broker_percent": "Broker, % of a core"}
    row = {name: 100 * us / elapsed_us for name, us in zip(columns, cpu_us, strict=True)}
    return {"idle": Grid("An idle group member", columns, {f"{partitions:,} partitions": row})}
