"""`ringlog.django`, in a project of its own."""

from contextlib import closing
from urllib.parse import urlsplit

import pytest

from tests.fixtures.postgres import django_database
from tests.fixtures.waiting import until
from tests.outbox.shop import Process, Shop

pytestmark = pytest.mark.cluster

TESTS = """
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import IntegrityError, transaction
from django.db.transaction import TransactionManagementError
from django.test import TestCase, TransactionTestCase
from django.utils.translation import gettext_lazy
from ringlog.client import InvalidArgument, Record
from ringlog.django import DjangoStore, outbox
from ringlog.django.models import OutboxRow
from ringlog.idempotency import idempotent
from ringlog.testing import LocalBroker

class InTestCase(TestCase):
    def test_relay_sees_the_rows_of_the_test(self):
        call_command("makemigrations", "--check")
        with LocalBroker(redirect=True) as broker:
            broker.create_topic("orders")
            outbox.send("Orders", "to a topic that is missing")
            outbox.send("orders", {"id": gettext_lazy("one")}, key=7, headers={"trace": "a"})
            with transaction.atomic():
                outbox.send("orders", "rolled back")
                transaction.set_rollback(True)
            with self.assertRaisesRegex(CommandError, "was refused"):
                call_command("ringlog_relay", "--until-end")
            (record,) = broker.records("orders")
        self.assertEqual((record.key, record.value), (b"7", b'{"id":"one"}'))
        self.assertEqual(record.headers[0], ("trace", b"a"))

class WithTransactions(TransactionTestCase):
    def test_relay_refuses_an_open_transaction(self):
        with transaction.atomic(), self.assertRaisesRegex(CommandError, "not committed"):
            call_command("ringlog_relay", "--until-end")

    def test_store(self):
        def swallow():
            try:
                Group.objects.create(name="buyers")
            except IntegrityError:
                pass

        steps = [lambda: 1 / 0, lambda: False, swallow, lambda: None]
        counts = lambda: (Group.objects.count(), OutboxRow.objects.count())
        record = Record(topic="orders")

        @idempotent(DjangoStore())
        def book(record):
            Group.objects.create(name="buyers")
            outbox.send("invoices", 1)
            return steps.pop(0)()

        self.assertRaises(ZeroDivisionError, book, record)
        self.assertIs(book(record), False)
        self.assertRaises(TransactionManagementError, book, record)
        self.assertEqual(counts(), (0, 0))
        self.assertEqual([book(record), book(record)], [True, True])
        self.assertEqual(counts(), (1, 1))

    def test_async_handler_is_refused(self):
        async def book(record): ...
        self.assertRaises(InvalidArgument, idempotent(DjangoStore()), book)
"""


@pytest.fixture
def manage(database_url, tmp_path):
    """Starts a command of a project that has this database."""
    settings = "SECRET_KEY = 'test'\nDEBUG = True\nLOGGING = {'version': 1}\n"
    if database_url.startswith("sqlite"):
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": urlsplit(database_url).path[1:]}
    else:
        database = django_database(database_url)
    if database_url.startswith("mariadb"):
        database["ENGINE"] = "django.db.backends.mysql"
        settings += "import pymysql\npymysql.install_as_MySQLdb()\n"
    apps = ["django.contrib.auth", "django.contrib.contenttypes", "ringlog.django"]
    settings += f"INSTALLED_APPS = {apps}\nDATABASES = {{'default': {database}}}\n"
    (tmp_path / "settings.py").write_text(settings)
    (tmp_path / "shop_tests.py").write_text(TESTS)

    def start(*arguments):
        variables = {"PYTHONPATH": str(tmp_path), "DJANGO_SETTINGS_MODULE": "settings"}
        return Process(tmp_path / f"{arguments[0]}.log", ["-m", "django", *arguments], **variables)

    return start


def test_project_passes_its_tests(manage):
    with manage("test", "shop_tests") as tests:
        assert tests.exit_code() == 0, tests.log
    assert "Ran 4 tests" in tests.log


def test_relay_command_outlasts_a_restart_of_the_database(manage, database_url, local, request):
    options = ("ringlog_relay", "--name", "shop", "-b", local.address)
    with manage(*options) as early:
        assert early.exit_code() == 2
        assert "manage.py migrate" in early.log
    with manage("migrate") as migration:
        assert migration.exit_code() == 0, migration.log
    # SQLAlchemy finds the tables that Django has made, since both have the same.
    with closing(Shop(database_url)) as shop, manage(*options) as relay:
        relay.wait_for_log("relaying as ringlog-outbox.shop")
        if database_url.startswith("postgresql"):
            request.getfixturevalue("postgres").restart()
            relay.wait_for_log("the outage is over")
        shop.send("orders", 1, 2)
        until(lambda: not shop.waiting())
        relay.terminate()
        assert relay.exit_code() == 0
    assert [record.value for record in local.records("orders")] == [b"1", b"2"]
    assert ("transaction_mode" in relay.log) == database_url.startswith("sqlite")
