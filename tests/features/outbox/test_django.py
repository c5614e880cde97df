"""`ringlog.django`, in a project of its own."""

from contextlib import closing
from urllib.parse import urlsplit

import pytest

from tests.features.outbox.failover import FailingAddress
from tests.features.outbox.shop import Process, Shop
from tests.fixtures.postgres import django_database
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster

TESTS = """
import io, json, threading
from contextlib import nullcontext
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import IntegrityError, close_old_connections, connection, transaction
from django.db.models.signals import post_save
from django.db.transaction import TransactionManagementError
from django.test import TestCase, TransactionTestCase
from django.utils.translation import gettext_lazy
from ringlog.client import InvalidArgument, Record
from ringlog.django import DjangoStore, outbox
from ringlog.django.models import OutboxRow, ProcessedId
from ringlog.idempotency import idempotent
from ringlog.testing import LocalBroker

class InTestCase(TestCase):
    def test_relay_sees_the_rows_of_the_test(self):
        call_command("makemigrations", "--check")
        with LocalBroker() as broker:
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

    def test_status_and_discard(self):
        def printed(*arguments):
            call_command(*arguments, stdout=(text := io.StringIO()), stderr=io.StringIO())
            return text.getvalue()

        outbox.send("orders", 1)
        self.assertIn("orders", printed("ringlog_outbox_status"))
        (topic,) = json.loads(printed("ringlog_outbox_status", "--json"))["topics"]
        self.assertIn("value: 1", printed("ringlog_outbox_discard", topic["oldest_id"]))
        self.assertEqual(OutboxRow.objects.count(), 0)
        self.assertRaisesRegex(CommandError, "no row", printed, "ringlog_outbox_discard", 1)

    def test_receiver_for_all_models_may_send(self):
        def publish(sender, **_):
            outbox.send("changes", sender.__name__)

        post_save.connect(publish)
        self.addCleanup(post_save.disconnect, publish)
        Group.objects.create(name="buyers")
        self.assertEqual(OutboxRow.objects.count(), 1)

    def test_statements_run_on_the_thread_that_knows_the_tenant(self):
        tenant = threading.local()
        tenant.name = "north"
        names = set()

        def choose_schema(execute, *others):
            names.add(getattr(tenant, "name", None))
            return execute(*others)

        with LocalBroker(), connection.execute_wrapper(choose_schema):
            call_command("ringlog_relay", "--until-end")
        self.assertEqual(names, {"north"})

def add_group(name: str):
    Group.objects.create(name=name)

class WithTransactions(TransactionTestCase):
    def test_send_is_one_query(self):
        with transaction.atomic(), self.assertNumQueries(1):
            outbox.send("orders", 1)
        self.assertRaisesRegex(InvalidArgument, "needs a transaction", outbox.send, "orders", 2)
        self.assertEqual(OutboxRow.objects.count(), 1)

    def test_handler_that_closes_its_connection_is_told(self):
        if connection.vendor != "sqlite":  # Django never closes a database in memory
            book = idempotent(DjangoStore(), name="book")(
                lambda _: close_old_connections() or Group.objects.create(name="buyers")
            )
            with self.assertRaisesRegex(InvalidArgument, "remove close_old_connections"):
                book(Record(topic="orders"))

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

        @idempotent(DjangoStore(), name="test")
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

    def test_batch(self):
        @idempotent(DjangoStore(), name="test")
        def book(records):
            Group.objects.bulk_create(Group(name=one.offset) for one in records)

        for offsets in (0, 1), (1, 2, 0):
            book([Record(topic="orders", offset=one) for one in offsets])
        self.assertEqual(Group.objects.count(), 3)

    def test_expiry_and_forgetting(self):
        seen = []
        old = idempotent(DjangoStore(clock_ms=lambda: 0), name="old")(len)
        for offset, around in enumerate([nullcontext(), transaction.atomic()]):
            old([Record(topic="orders", offset=one) for one in range(3)])
            book = idempotent(DjangoStore(), name="book")(seen.append)
            with around:
                book(Record(topic="orders", offset=offset))
            self.assertEqual(ProcessedId.objects.count(), offset + 1)
        book.forget()
        for _ in range(2):
            book(Record(topic="orders", offset=0))
        self.assertEqual(len(seen), 3)

    def test_default_name_belongs_to_one_group(self):
        from ringlog.testing import run_worker
        orders = [Record(value="buyers", timestamp=1_700_000_000_000)]
        for _ in range(2):
            result = run_worker(idempotent(DjangoStore())(add_group), orders, group="invoices")
            self.assertEqual((result.dead_letters, Group.objects.count()), ([], 1))
        with self.assertRaisesRegex(InvalidArgument, "name='shipments'"):
            run_worker(idempotent(DjangoStore())(add_group), orders, group="shipments")

    def test_async_handler_is_refused(self):
        async def book(record): ...
        self.assertRaises(InvalidArgument, idempotent(DjangoStore(), name="test"), book)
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
    assert "Ran 12 tests" in tests.log


SET_UPS = """
import unittest
from django.conf import settings
from django.contrib.auth.models import Group
from django.core import checks
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.test import SimpleTestCase, TestCase, override_settings
from ringlog.client import Consumer, InvalidArgument, Record, RejectRecord
from ringlog.django import DjangoStore, outbox
from ringlog.django.models import OutboxRow
from ringlog.idempotency import idempotent
from ringlog.testing import LocalBroker

case = SimpleTestCase()
for alias in connections:
    call_command("migrate", database=alias, verbosity=0)

class Router:
    def db_for_write(self, model, **hints):
        return "orders"

with case.assertRaisesRegex(InvalidArgument, "using='orders'"), transaction.atomic("orders"):
    outbox.send("first", 1)
with override_settings(DATABASE_ROUTERS=[Router()]):
    assert [one.id for one in checks.run_checks()] == ["ringlog.I001"]
    call_command("check", "--fail-level=WARNING")
    with transaction.atomic("orders"):
        outbox.send("routed", 1, using=None)
        assert OutboxRow.objects.using("orders").count() == 1
        transaction.set_rollback(True, "orders")
    book = idempotent(DjangoStore(), name="book")(lambda one: Group.objects.create(name=one.topic))
    with case.assertRaisesRegex(InvalidArgument, "using='orders' to DjangoStore"):
        book(Record(topic="first"))
    assert not Group.objects.using("orders").exists()
    with override_settings(RINGLOG_OUTBOX_DATABASE="orders"), case.assertNoLogs("ringlog.outbox"):
        assert checks.run_checks() == []
        book(Record(topic="second"))
        with transaction.atomic("orders"):
            outbox.send("second", 1)
            transaction.set_rollback(True, "orders")
        with transaction.atomic("orders"):
            outbox.send("committed", 1)
with override_settings(RINGLOG_OUTBOX_DATABASE="missing"):
    assert [one.id for one in checks.run_checks()] == ["ringlog.E001"]
assert [OutboxRow.objects.using(alias).count() for alias in connections] == [0, 1]

# Both databases have a transaction, as with ATOMIC_REQUESTS.
others = Group.objects.using("orders")
with transaction.atomic(), transaction.atomic("orders"):
    others.select_for_update().count()
    others.filter(name="missing").update(name="found")
    outbox.send("after-a-read", 1)
    with transaction.atomic("orders"):
        others.create(name="declined")
        with case.assertRaisesRegex(InvalidArgument, "using='orders'.*using='default'"):
            outbox.send("in-a-savepoint", 1)
        transaction.set_rollback(True, "orders")
    outbox.send("after-its-rollback", 1)
    others.create(name="audit")
    case.assertRaisesRegex(InvalidArgument, "uncommitted writes", outbox.send, "unclear", 1)
    outbox.send("named", 1, using="default")
    with override_settings(RINGLOG_OUTBOX_DATABASE="default"):
        outbox.send("set", 1)
with transaction.atomic(), transaction.atomic("orders"):
    outbox.send("after-its-commit", 1)

# The event can describe a write to the outbox's own database, until that is rolled back.
with transaction.atomic("orders"), transaction.atomic():
    others.create(name="access")
    with transaction.atomic("orders"):
        transaction.set_rollback(True, "orders")  # the earlier write stays
    with transaction.atomic():
        Group.objects.create(name="declined")
        outbox.send("beside-its-write", 1)
        transaction.set_rollback(True)
    case.assertRaisesRegex(InvalidArgument, "uncommitted writes", outbox.send, "unclear", 1)
    Group.objects.create(name="order")
    outbox.send("beside-its-write", 1)
    assert [one.run_on_commit for one in connections.all()] == [[], []]  # applications count these
assert OutboxRow.objects.using("default").count() == 6
Group.objects.all().delete()

@transaction.atomic
@transaction.atomic(using="orders")
def view(name, end):
    outbox.send("before-the-write", 1)
    others.create(name=name)
    case.assertRaisesRegex(InvalidArgument, "uncommitted writes", outbox.send, "unclear", 1)
    end()

view("rolled-back", lambda: transaction.set_rollback(True, "orders"))
view("closed", connections["orders"].close)
view("committed", lambda: None)
view("last", lambda: None)

class InTestCase(TestCase):
    databases = {"default", "orders"}

    def runTest(self):
        for name in ("north", "south"):
            with transaction.atomic(), transaction.atomic("orders"):
                outbox.send("before-the-write", 1)
                others.create(name=name)
                self.assertRaises(InvalidArgument, outbox.send, "after-the-write", 1)
        outbox.send("after-the-commit", 1)

result = unittest.TextTestRunner().run(unittest.TestSuite([InTestCase()]))
assert result.wasSuccessful()

# As a receiver of `connection_created` does, when a handler first uses another database.
own = lambda execute, *others: execute(*others)
wrappers = connections["orders"].execute_wrappers
before = wrappers.copy()
idempotent(DjangoStore(), name="wrap")(lambda _: wrappers.append(own))(Record(topic="first"))
assert wrappers == [*before, own]

connection.close()
connection.settings_dict["AUTOCOMMIT"] = False
if connection.vendor == "mysql":
    connection.settings_dict["OPTIONS"]["client_flag"] = 0  # without FOUND_ROWS

@idempotent(DjangoStore(), retry_on_false=False)
def manual(record):
    Group.objects.create(name=record.topic)
    return record.topic != "failed"

def stored():
    connection.close()
    return sorted(Group.objects.values_list("name", flat=True))

Group.objects.create(name="of the caller")
with case.assertLogs("ringlog.outbox", "WARNING"):
    assert manual(Record(topic="in a batch"))
transaction.rollback()
assert stored() == []
connection.close()

results = []
def handle(record):
    results.append(manual(Record(topic=record.value.decode())))

with LocalBroker() as broker:
    broker.create_topic("names")
    broker.produce("names", "one", "failed", "one", "two")
    with Consumer("names", group_id="g", bootstrap_servers=broker.address) as consumer:
        consumer.run(handle, until_end=True)
assert results == [True, False, True, True]
assert stored() == ["one", "two"]
connection.close()

def commit_or_roll_back(record):
    name = record.value.decode()
    Group.objects.filter(name=name).update(name=name)  # SQLite begins only at a write
    manual(Record(topic=name))
    if name == "declined":
        transaction.rollback()
        raise RejectRecord(name)
    transaction.commit()

with LocalBroker() as broker:
    broker.produce("names", "declined", "zero")
    with Consumer("names", group_id="g", bootstrap_servers=broker.address) as consumer:
        consumer.run(commit_or_roll_back, until_end=True)
assert stored() == ["one", "two", "zero"]

# An alias that is never used may lack its driver.
connections.settings["legacy"] = connection.settings_dict | {"ENGINE": "django.db.backends.oracle"}
assert manual(Record(topic="beside an unused alias"))
"""


def test_second_database_and_manual_transactions(manage, tmp_path):
    second = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{tmp_path}/orders.db"}
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write(f"DATABASES['orders'] = {second}\n")
    (tmp_path / "set_ups.py").write_text(SET_UPS)
    with manage("shell", "-c", "import set_ups") as program:
        assert program.exit_code() == 0, program.log


ROUTED = """
from django.core import checks
from django.core.management import call_command
from django.db import transaction
from django.test import SimpleTestCase, override_settings
from ringlog.client import InvalidArgument
from ringlog.django import outbox
from ringlog.django.models import OutboxRow

case = SimpleTestCase()
call_command("migrate", verbosity=0)

class Router:
    def __init__(self, alias):
        self.alias = alias

    def db_for_read(self, model, **hints):
        return "orders"

    def db_for_write(self, model, **hints):
        if model.__name__ == "Permission":
            raise LookupError("no request is running")
        return self.alias if model.__name__ == "Group" else None

def send_in_both_transactions(**options):
    with transaction.atomic(), transaction.atomic("orders"):
        outbox.send("orders", 1, **options)

with override_settings(DATABASE_ROUTERS=[Router("default")]):
    assert checks.run_checks() == []
with override_settings(DATABASE_ROUTERS=[Router("orders")]):
    with case.assertNoLogs("ringlog.outbox"):
        send_in_both_transactions(using="default")
        with override_settings(RINGLOG_OUTBOX_DATABASE="default"):
            assert checks.run_checks() == []
            send_in_both_transactions()
    assert [one.id for one in checks.run_checks()] == ["ringlog.I002"]
    call_command("check", "--fail-level=WARNING")
    for _ in range(2):
        with case.assertRaisesRegex(InvalidArgument, "RINGLOG_OUTBOX_DATABASE"):
            send_in_both_transactions()
assert OutboxRow.objects.using("default").count() == 2
"""


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_routers_that_write_elsewhere_need_a_named_database(manage, tmp_path):
    second = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{tmp_path}/orders.db"}
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write(f"DATABASES['orders'] = {second}\n")
    (tmp_path / "routed.py").write_text(ROUTED)
    with manage("shell", "-c", "import routed") as program:
        assert program.exit_code() == 0, program.log


@pytest.mark.long
@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_relay_command_leaves_a_silent_connection(manage, shop, local, postgres, tmp_path):
    with closing(FailingAddress(postgres.port)) as proxy:
        with (tmp_path / "settings.py").open("a") as settings:
            settings.write(f"DATABASES['default']['PORT'] = {proxy.port}\n")
            settings.write("from ringlog._outbox import database\ndatabase.DEADLINE_MS = 1000\n")
        with manage("ringlog_relay", "--redundant", "-b", local.address) as relay:
            relay.wait_for_log("relaying as")
            proxy.fail_over()
            shop.send("orders", 1)
            relay.wait_for_log("no answer within")
            until(lambda: not shop.waiting(), lambda: relay.log)
            relay.terminate()
            assert relay.exit_code() == 0
    assert relay.log.endswith("sent 1 row\n")


def test_relay_logs_although_an_app_has_disabled_existing_loggers(manage, local, tmp_path):
    code = "import logging.config\nlogging.config.dictConfig({'version': 1})\n"
    (tmp_path / "accounts").mkdir()
    (tmp_path / "accounts" / "models.py").write_text(code)
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write("INSTALLED_APPS.append('accounts')\n")
    with manage("migrate") as migration:
        assert migration.exit_code() == 0, migration.log
    with manage("ringlog_relay", "--until-end", "-b", local.address) as relay:
        assert relay.exit_code() == 0, relay.log
    assert "relaying as" in relay.log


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
