"""A member that holds the GIL keeps its session, and one that is frozen loses it."""

import contextlib
import signal
import subprocess
import sys

import pytest

from tests.fixtures.clients import make_topic
from tests.fixtures.consumer_group import GROUP, TOPIC, wait_for_group

WORKER = """
import asyncio, ctypes, sys
from ringlog.client import AsyncConsumer, Consumer

address, topic, group, kind, seconds, limit_ms = sys.argv[1:]
settings = dict(bootstrap_servers=address, group_id=group, session_timeout_ms=1500)
settings["max_processing_ms"] = int(limit_ms)

def job(record):
    print(record.attempt, flush=True)
    ctypes.PyDLL(None).sleep(int(seconds))  # PyDLL keeps the GIL

async def main():
    async with AsyncConsumer(topic, **settings) as consumer:
        await consumer.run(job, until_end=True)

if kind == "asyncio":
    asyncio.run(main())
else:
    with Consumer(topic, **settings) as consumer:
        consumer.run(job, until_end=True)
"""


@contextlib.contextmanager
def worker_in_job(address, seconds, kind="blocking", limit_ms=300_000):
    make_topic(address, TOPIC, 1)
    arguments = [address, TOPIC, GROUP, kind, str(seconds), str(limit_ms)]
    command = [sys.executable, "-c", WORKER, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "1\n"
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_job_that_holds_the_gil_for_two_sessions_runs_once(broker, kind):
    with worker_in_job(broker.address, 3, kind) as process:
        assert (process.stdout.read(), process.wait()) == ("", 0)


def test_frozen_member_expires_after_its_session(broker):
    with worker_in_job(broker.address, 600) as process:
        process.send_signal(signal.SIGSTOP)
        idle_ms = []
        wait_for_group(
            broker.address,
            lambda group: idle_ms.extend(one.idle_ms for one in group.members) or not group.members,
        )
        assert max(idle_ms, default=0) < 10_000, "it waited for the connection to close"


def test_member_that_keeps_the_gil_expires_after_max_processing_ms(broker):
    with worker_in_job(broker.address, 600, limit_ms=2_000):
        group = wait_for_group(broker.address, lambda group: not group.members)
        assert group.partitions[0].retrying == 1
