"""Handlers that store the numbers 0 to 9 in PostgreSQL. The first call for the number 5 fails.

Django's settings belong to a process, so `test_handler_programs.py` starts a process, which
prints each program's rows and dead letters as JSON.
"""

import json
import sys
from collections import Counter
from contextvars import ContextVar

from ringlog.client import Admin, AsyncConsumer, Consumer
from tests.fixtures.clients import make_topic
from tests.fixtures.postgres import query

url, address = sys.argv[1:]
INSERT = "INSERT INTO item VALUES (%s)"
PROGRAMS = []
group = ContextVar("group")


def program(function):
    PROGRAMS.append(function)


def fail_once(record):
    if record.offset == 5 and record.attempt == 1:
        raise ValueError("busy")


def settings_of(suffix=""):
    options = {"max_attempts": 2, "retry_backoff_ms": 1}
    return {"bootstrap_servers": address, "group_id": group.get() + suffix, **options}


def run(handle, concurrency=1, suffix=""):
    with Consumer("t", **settings_of(suffix)) as consumer:
        consumer.run(handle, concurrency, until_end=True)


async def run_async(handle, concurrency=1, suffix=""):
    async with AsyncConsumer("t", **settings_of(suffix)) as consumer:
        await consumer.run(handle, concurrency, until_end=True)


def outcome(function, surroundings):
    query(url, "TRUNCATE item")
    group.set(function.__name__)
    with surroundings():
        function()
    counts = Counter(query(url, "SELECT n FROM item"))
    with Admin(address) as admin:
        dead = admin.count_dead_letters("t", group.get())
    missing = [n for n in range(10) if not counts[n]]
    return {"missing": missing, "twice": [n for n in counts if counts[n] > 1], "dead": dead}


def run_programs(surroundings):
    query(url, "CREATE TABLE item (n int)")
    make_topic(address, "t", records=10)
    sys.stdout.write(json.dumps({one.__name__: outcome(one, surroundings) for one in PROGRAMS}))
