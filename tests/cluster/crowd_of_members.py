"""Many members of one group in one process, and that process as tests handle it.

    python crowd_of_members.py TOPIC GROUP ADDRESS...

It does what it is told line by line, and answers with lines of JSON: `join COUNT` lets so many
more members join, all at once, and answers when they are in; `look` tells what each was assigned.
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
"""Each has to wait for its turn on a few cores."""

FETCH_WAIT_MS = 10_000
"""Nothing is sent to the topic: the group is to be measured, and not how idle members read."""


class Sight(NamedTuple):
    """What the members of a process hold, as their applications were told."""

    changed_ns: int
    """When that changed last (monotonic: all processes of a machine have the same clock)."""
    held: list[list[int]]
    """Partitions of each member."""


class Crowd:
    """One such process. Nobody is in the group when the context is entered."""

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
        assert self._answer() == "ready"
        return self

    def __exit__(self, *_error: object) -> None:
        self._process.kill()
        self._process.communicate()

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._process.pid

    def begin_to_join(self, count: int) -> None:
        """Let so many more join, all at once; `joined_ns` waits for them."""
        self._ask(f"join {count}")

    def joined_ns(self) -> int:
        """When the last of them was in."""
        return int(self._answer())

    def look(self) -> Sight:
        """What they hold now."""
        self._ask("look")
        return Sight(*self._answer())

    def _ask(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def _answer(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, "a process of members ended"
        return json.loads(line)


class _Members:
    """Those of this process."""

    def __init__(self, topic: str, group_id: str, addresses: list[str]) -> None:
        self._topic, self._group_id, self._addresses = topic, group_id, addresses
        self._held: list[set[int]] = []
        self._changed_ns = 0
        self._reading: list[asyncio.Task[None]] = []

    async def join(self, count: int) -> int:
        """See `Crowd.begin_to_join`."""
        await asyncio.gather(*(self._join_one() for _ in range(count)))
        return time.monotonic_ns()

    def look(self) -> Sight:
        """See `Crowd.look`."""
        for task in self._reading:
            if task.done():
                task.result()  # none of them ends: it raises
        return Sight(self._changed_ns, [sorted(held) for held in self._held])

    async def _join_one(self) -> None:
        held: set[int] = set()
        self._held.append(held)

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
    """See the module. Ends by being killed."""
    members = _Members(topic, group_id, list(addresses))
    _say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        match line.split():
            case ["join", count]:
                _say(await members.join(int(count)))
            case _:
                _say(members.look())


def _say(answer: object) -> None:
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
