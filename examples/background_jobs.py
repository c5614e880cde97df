"""Background tasks with a reply, progress, cancellation and documents that are passed by reference.

A service runs `summarize` with `ringlog worker`, and `report_failures` beside it. As a program,
this file runs both on three tasks.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

import os
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer, Record, RejectRecord


@dataclass
class Job:
    """What the queue holds in place of the document."""

    id: str


def ask_model(text: str) -> Iterator[str]:
    """Stand in for one request to a slow API that streams its answer."""
    if not text:
        raise RejectRecord("the document is empty")
    yield from text.split()[:3]


@contextmanager
def connected() -> Iterator[None]:
    """Open the clients of one process."""
    global producer, reader, statuses  # noqa: PLW0603 the handlers share them
    statuses = {}
    with (
        BatchProducer(value_serializer="json") as producer,
        Consumer("status", auto_offset_reset="earliest", value_deserializer="json") as reader,
    ):
        yield


reading = threading.Lock()


def status(key: str) -> dict:
    """Return a key's latest status, after reading all that was stored before this call."""
    ends = reader.end_offsets(reader.assignment)
    with reading:
        while any(reader.position(partition) < end for partition, end in ends.items()):
            for record in reader.poll(0.1):
                statuses[record.key.decode()] = record.value
        return statuses.get(key, {})


def submit(text: str, topic: str = "bulk") -> str:
    """Store the document, queue its task, and return the task's id."""
    job = Job(uuid.uuid4().hex)
    with Path(os.environ["DOCUMENTS"], job.id).open("x", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    producer.send_and_wait(topic, job, key=job.id, timeout=5)
    return job.id


def cancel(job_id: str) -> None:
    """Ask the task to stop."""
    producer.send_and_wait("status", {"state": "cancelled"}, key=f"{job_id}/cancel", timeout=5)


def summarize(job: Job) -> None:
    """Run a task, and report its progress and its result."""
    if status(job.id).get("state") == "done":
        return
    text = Path(os.environ["DOCUMENTS"], job.id).read_text(encoding="utf-8")
    words = []
    answer = ask_model(text)
    while not status(f"{job.id}/cancel"):
        producer.send("status", {"state": "running", "words": len(words)}, key=job.id)
        report_at = time.monotonic() + 1  # noqa: TID251 the task needs the time
        for word in answer:
            words.append(word)
            if time.monotonic() >= report_at:  # noqa: TID251 the task needs the time
                break
        else:
            producer.send("status", {"state": "done", "summary": " ".join(words)}, key=job.id)
            return
    producer.send("status", {"state": "cancelled"}, key=job.id)


def report_failure(letter: Record) -> None:
    """Reply for a task that the group has given up."""
    if letter.key and status(letter.key.decode()).get("state") != "done":
        producer.send("status", {"state": "failed"}, key=letter.key)


def report_failures(*, until_end: bool = False) -> None:
    """Read the dead letters, which cannot have dead letters of their own."""
    topics = ["bulk.summaries.dlq", "urgent.summaries.dlq"]
    with Consumer(topics, group_id="failures", dead_letter_topic=None) as consumer:
        consumer.run(report_failure, until_end=until_end)


if __name__ == "__main__":
    with Admin() as admin:
        admin.create_topic("bulk", exist_ok=True)
        admin.create_topic("urgent", exist_ok=True)
        admin.create_topic("status", config={"cleanup.policy": "compact"}, exist_ok=True)
    with tempfile.TemporaryDirectory() as os.environ["DOCUMENTS"], connected():
        jobs = [submit("Sales rose sharply in May", "urgent"), submit(""), submit("Never mind")]
        cancel(jobs[2])
        with Consumer(
            ["urgent", "bulk"],
            group_id="summaries",
            rate="20/s",
            priority=["urgent"],
            value_type=Job,
        ) as consumer:
            consumer.run(lambda record: summarize(record.value), concurrency=8, until_end=True)
        report_failures(until_end=True)
        for job_id in jobs:
            print(status(job_id))
