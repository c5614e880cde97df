"""Django's connections in handlers, on a real PostgreSQL."""

import json
import subprocess
import sys

import pytest

from tests.fixtures.clients import make_topic
from tests.fixtures.paths import ROOT
from tests.fixtures.postgres import query
from tests.fixtures.processes import environment

FORMS = [("run", 4), ("run_batches", 1), ("async_run", 4), ("async_run_batches", 1)]


def outcome(postgres, broker, form, concurrency, fault):
    make_topic(broker.address, "t")
    arguments = [postgres.new_database(), broker.address, form, str(concurrency), fault]
    command = [sys.executable, "-m", "tests.features.frameworks.django_program", *arguments]
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=environment()))


@pytest.mark.parametrize(("form", "concurrency"), FORMS)
def test_a_closed_connection_costs_at_most_one_attempt(postgres, broker, form, concurrency):
    found = outcome(postgres, broker, form, concurrency, "killed")
    assert found["stored"] == list(range(concurrency + 3))
    assert len(found["failures"]) == len(set(found["failures"]))
    assert found["left_open"] == 0


@pytest.mark.parametrize(("form", "concurrency"), [("run", 4), ("async_run", 4)])
def test_a_connection_that_was_closed_while_idle_fails_no_call(postgres, broker, form, concurrency):
    found = outcome(postgres, broker, form, concurrency, "idle")
    assert found == {"stored": list(range(concurrency + 3)), "failures": [], "left_open": 0}


def test_a_failed_calls_transaction_is_discarded(postgres, broker):
    found = outcome(postgres, broker, "run", 1, "manual-transaction")
    assert found == {"stored": [0, 2, 3], "failures": [1, 1], "left_open": 0}


COMMITS_LATE = """
import sys
from django.conf import settings
from django.db import connection, transaction
from ringlog.client import Consumer, RejectRecord
from tests.fixtures.postgres import django_database

database = django_database(sys.argv[1]) | {"AUTOCOMMIT": sys.argv[3] != "settings"}
settings.configure(DATABASES={"default": database})

def book(record):
    if transaction.get_autocommit():
        transaction.set_autocommit(False)
    if record.offset == 1:
        raise RejectRecord("no stock")
    connection.cursor().execute("INSERT INTO booking VALUES (%s)", [record.offset])
    if record.offset == 2:
        transaction.commit()

with Consumer("t", bootstrap_servers=sys.argv[2], group_id="g") as consumer:
    consumer.run(book, until_end=True)
"""


@pytest.mark.parametrize("autocommit_off_in", ["settings", "handler"])
def test_a_failed_call_keeps_an_earlier_calls_transaction(postgres, broker, autocommit_off_in):
    url = postgres.new_database()
    query(url, "CREATE TABLE booking (id int)")
    make_topic(broker.address, "t", records=3)
    command = [sys.executable, "-c", COMMITS_LATE, url, broker.address, autocommit_off_in]
    subprocess.check_call(command, cwd=ROOT, env=environment())
    assert query(url, "SELECT id FROM booking ORDER BY 1") == [0, 2]
