"""A program that runs many members of one group, and the class with which tests control it.

    python crowd_of_members.py TOPIC GROUP ADDRESS...

The program reads one command per line and responds with one line of JSON. `join COUNT` adds that
many members concurrently and responds when all have joined. `assignments` returns their
assignments.
"""

import asyncio
import json
import subprocess
import sys
import time
from typing import Any, NamedTuple, Self

from ringlog.client import AsyncConsumer, TopicPartition
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment

CONNECT_TIMEOUT_MS = 60_000
REQUEST_TIMEOUT_MS = 120_000
"""The timeouts are long because a thousand members compete for a few cores."""

FETCH_WAIT_MS = 10_000
"""A long fetch wait, so that fetches from the empty topic do not distort the measurement."""


class Assignments(NamedTuple):
    """The assignments of one process's members, as reported to their rebalance callbacks."""

    changed_ns: int
    """The time of the last change, on the monotonic clock that all processes share."""
    partitions: list[list[int]]
    """The partitions of each member."""


class MemberProcess:
    """A child process that runs group members. It starts with none."""

    def __init__(self, topic: str, group_id: str, addresses: list[str]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, __file__, topic, group_id, *addresses],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env=environment(PYTHONPATH=str(ROOT)),
        )

    def __enter__(self) -> Self:
        assert self._read_response() == "ready"
        return self

    def __exit__(self, *_error: object) -> None:
        self._process.kill()
        self._process.communicate()

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    def start_joining(self, count: int) -> None:
        """Start adding `count` members concurrently. Call `joined_ns` to wait for them."""
        self._send(f"join {count}")

    def joined_ns(self) -> int:
        """Wait for the new members, and return the monotonic time of the last join."""
        return int(self._read_response())

    def assignments(self) -> Assignments:
        """Return the current assignments."""
        self._send("look")
        return Assignments(*self._read_response())

    def _send(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def _read_response(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, "a process of members ended"
        return json.loads(line)


class _Members:
    """The group members in the child process."""

    def __init__(self, topic: str, group_id: str, addresses: list[str]) -> None:
        self._topic, self._group_id, self._addresses = topic, group_id, addresses
        self._assigned: list[set[int]] = []
        self._changed_ns = 0
        self._reading: list[asyncio.Task[None]] = []

    async def join(self, count: int) -> int:
        """Add `count` members concurrently, and return the time at which all had joined."""
        await asyncio.gather(*(self._join_one() for _ in range(count)))
        return time.monotonic_ns()

    def assignments(self) -> Assignments:
        """Return the current assignments."""
        for task in self._reading:
            if task.done():
                task.result()  # a reader only ends by failing, so this raises its error
        return Assignments(self._changed_ns, [sorted(held) for held in self._assigned])

    async def _join_one(self) -> None:
        held: set[int] = set()
        self._assigned.append(held)

        def on_assign(partitions: list[TopicPartition]) -> None:
            held.update(one.partition for one in partitions)
            self._changed_ns = time.monotonic_ns()

        def on_revoke(partitions: list[TopicPartition]) -> None:
            held.difference_update(one.partition for one in partitions)
            self._changed_ns = time.monotonic_ns()

        consumer = AsyncConsumer(
            group_id=self._group_id,
            dead_letter_topic=None,
            fetch_max_wait_ms=FETCH_WAIT_MS,
            bootstrap_servers=self._addresses,
            bootstrap_timeout_ms=CONNECT_TIMEOUT_MS,
            connect_timeout_ms=CONNECT_TIMEOUT_MS,
            request_timeout_ms=REQUEST_TIMEOUT_MS,
        )
        await consumer.subscribe(self._topic, on_assign, on_revoke)
        self._reading.append(asyncio.create_task(_read(consumer)))


async def _read(consumer: AsyncConsumer) -> None:
    async for record in consumer:
        consumer.ack(record)


async def main(topic: str, group_id: str, *addresses: str) -> None:
    """Execute commands from standard input until the process is killed."""
    members = _Members(topic, group_id, list(addresses))
    _respond("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        match line.split():
            case ["join", count]:
                _respond(await members.join(int(count)))
            case _:
                _respond(members.assignments())


def _respond(answer: object) -> None:
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
