"""Run Django handlers whose connections the server closes, and print what happened as JSON.

Django's settings belong to a process, so `test_django.py` runs this as a program.
"""

import asyncio
import json
import sys
import threading
import time

import django
from django.conf import settings
from django.db import models, transaction
from django.db.backends.signals import connection_created

from ringlog.client import AsyncConsumer, BatchProducer, Consumer
from ringlog.client.frameworks import CHECK_INTERVAL_MS
from tests.fixtures.postgres import django_database, query
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

url, address, form, concurrency, fault = sys.argv[1:]
concurrency = int(concurrency)
settings.configure(DATABASES={"default": django_database(url)})
django.setup()
OTHERS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
OTHERS += " AND backend_type = 'client backend'"
together = threading.Barrier(1 if form != "run" else concurrency, timeout=WAIT_TIMEOUT_S)
failures = []


class Booking(models.Model):
    id = models.IntegerField(primary_key=True)

    class Meta:
        app_label, db_table = "shop", "booking"


def book(record):
    try:
        if fault == "manual-transaction" and record.offset == concurrency:
            transaction.set_autocommit(False)
            Booking.objects.create(id=-1)
            raise ValueError("no stock")
        Booking.objects.get_or_create(id=record.offset)
    except Exception:
        failures.append(record.offset)
        raise
    if record.offset < concurrency:
        together.wait()  # so that each thread has a connection


async def book_async(record):
    try:
        await Booking.objects.aget_or_create(id=record.offset)
    except Exception:
        failures.append(record.offset)
        raise


def book_batch(records):
    for record in records:
        book(record)


async def book_batch_async(records):
    for record in records:
        await book_async(record)


def stored():
    return query(url, "SELECT id FROM booking ORDER BY 1")


def no_connection_is_open():
    return query(url, f"SELECT count(*) {OTHERS}") == [0]


def disturb(consumer, stop):
    """Send a record for each thread, break the connections, and send three more one by one."""
    try:
        with BatchProducer(address) as producer:
            for _ in range(concurrency):
                producer.send("t", b"")
            until(lambda: len(stored()) == concurrency)
            if fault != "manual-transaction":
                query(url, f"SELECT pg_terminate_backend(pid) {OTHERS}")
                until(no_connection_is_open)
            if fault == "idle":
                time.sleep(CHECK_INTERVAL_MS / 1000)
            for offset in range(concurrency, concurrency + 3):
                producer.send("t", b"")
                until(lambda: offset in stored() or failures.count(offset) == 2)  # noqa: B023 called at once
    finally:
        stop(consumer)


def run_blocking(options):
    with Consumer("t", **options) as consumer:
        threading.Thread(target=disturb, args=[consumer, Consumer.close]).start()
        if form == "run":
            consumer.run(book, concurrency)
        else:
            consumer.run_batches(book_batch)


async def run_async(options):
    loop = asyncio.get_running_loop()

    def stop(consumer):
        asyncio.run_coroutine_threadsafe(consumer.close(), loop)

    async with AsyncConsumer("t", **options) as consumer:
        threading.Thread(target=disturb, args=[consumer, stop]).start()
        if form == "async_run":
            await consumer.run(book_async, concurrency)
        else:
            await consumer.run_batches(book_batch_async)


query(url, "CREATE TABLE booking (id int PRIMARY KEY)")
options = {"bootstrap_servers": address, "group_id": "g", "max_attempts": 2, "retry_backoff_ms": 1}
opened = []  # otherwise the garbage collector could close them
connection_created.connect(lambda connection, **_: opened.append(connection), weak=False)
if form.startswith("async"):
    asyncio.run(run_async(options))
else:
    run_blocking(options)
left_open = sum(one.connection is not None for one in opened)
sys.stdout.write(json.dumps({"stored": stored(), "failures": failures, "left_open": left_open}))
