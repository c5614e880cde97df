"""The programs of `handler_programs` that use Django."""

import asyncio
import threading
from contextlib import contextmanager

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, connections, transaction
from django.utils import timezone, translation

from tests.features.frameworks.handler_programs import (
    INSERT,
    fail_once,
    program,
    run,
    run_async,
    run_programs,
    url,
)
from tests.fixtures.postgres import django_database
from tests.fixtures.waiting import WAIT_TIMEOUT_S

settings.configure(DATABASES={"default": django_database(url), "reports": django_database(url)})
django.setup()


def execute(*statement):
    with connection.cursor() as cursor:
        cursor.execute(*statement)


def store(record):
    fail_once(record)
    execute(INSERT, [record.offset])


@program
def django_atomic_for_each_call():
    def handle(record):
        with transaction.atomic():
            execute(INSERT, [record.offset])
            fail_once(record)

    run(handle, 3)


@program
def django_async_commit_after_run():
    transaction.set_autocommit(False)
    async_to_sync(run_async)(sync_to_async(store))
    transaction.commit()


@program
def django_async_handler_turns_autocommit_off():
    @sync_to_async
    def handle(record):
        if transaction.get_autocommit():
            transaction.set_autocommit(False)
        store(record)

    async_to_sync(run_async)(handle)
    transaction.commit()


@program
def django_async_callers_temporary_table():
    execute("CREATE TEMPORARY TABLE staged (n int)")
    stage = sync_to_async(lambda record: execute("INSERT INTO staged VALUES (%s)", [record.offset]))
    async_to_sync(run_async)(stage)
    execute("INSERT INTO item SELECT n FROM staged")


@program
def django_async_handler_opens_a_second_connection():
    @sync_to_async
    def handle(record):
        connections["reports"].ensure_connection()
        execute("INSERT INTO staged VALUES (%s)", [record.offset])

    execute("CREATE TEMPORARY TABLE staged (n int)")
    async_to_sync(run_async)(handle)
    assert connections["reports"].connection is None
    execute("INSERT INTO item SELECT n FROM staged")


@program
def django_async_beside_a_slow_report():
    done = threading.Event()
    seen = []

    @sync_to_async
    def report():
        if done.wait(WAIT_TIMEOUT_S):
            for record in seen:
                execute(INSERT, [record.offset])

    async def main():
        reporting = asyncio.create_task(report())
        await run_async(lambda record: fail_once(record) or seen.append(record))
        done.set()
        await reporting

    async_to_sync(main)()


@program
def django_callers_language_and_time_zone():
    def handle(record):
        assert translation.gettext("Yes") == "Ja"
        assert timezone.get_current_timezone_name() == "Asia/Tokyo"
        store(record)

    with translation.override("de"), timezone.override("Asia/Tokyo"):
        run(handle, 3)


@contextmanager
def closing_connections():
    yield
    connections.close_all()


run_programs(closing_connections)
