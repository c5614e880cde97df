"""The applications of the year test. Each job checks its own result.

Settings have their defaults, except for the retention of some topics.
"""

from contextlib import ExitStack, closing, suppress
from random import Random

from ringlog.client import Admin, BatchProducer, Consumer, TransactionAborted
from ringlog.client.network.io_thread import Client
from ringlog.client.protocol.backup import BackupRequest
from ringlog.tools.cli.copies.backup_requests import ask, client_config
from tests.fixtures.waiting import until

DAY_MS = 86_400_000
ORDERS_A_DAY = 40
BAD_ORDER = 7
PRODUCTS = 10
REMINDER_DAYS = 3
INVOICE_DAYS = 35


def orders_of(*days):
    return [b"%03d-%02d" % (day, number) for day in days for number in range(ORDERS_A_DAY)]


def is_bad(order):
    return int(order[4:]) == BAD_ORDER


def invoices_of(*days):
    return [order for order in orders_of(*days) if not is_bad(order)]


def body_of(order):
    return Random(order).randbytes(500)


def read_all(servers, topic, group_id=None):
    """Return a topic's records, or those that a group has not read yet."""
    if group_id is None:
        with Consumer(bootstrap_servers=servers) as consumer:
            return list(consumer.replay(topic))
    records = []
    with Consumer(topic, bootstrap_servers=servers, group_id=group_id) as consumer:
        consumer.run(records.append, until_end=True)
    return records


def keys_of(records):
    return sorted(record.key for record in records)


class Cancelled(Exception):
    pass


class Shop(ExitStack):
    """Its clients stay open all year, apart from those of the nightly and monthly jobs."""

    def __init__(self, servers):
        super().__init__()
        self.servers = servers
        self.billing_days = []

    def open(self):
        servers, keep = self.servers, self.enter_context
        admin = self.admin = keep(Admin(servers))
        # A hard limit, because the default retention would wait for the throwaway groups.
        admin.create_topic("orders", 2, config={"retention.ms": 7 * DAY_MS})
        admin.create_topic("invoices", config={"retention.ms": INVOICE_DAYS * DAY_MS})
        admin.create_topic("prices", config={"cleanup.policy": "compact"})
        admin.create_topic("reminders")
        admin.create_topic("statements", config={"retention.ms": -1})
        tiered = {"remote.storage.enable": "true", "retention.ms": -1, "local.retention.ms": DAY_MS}
        admin.create_topic("archive", config=tiered)
        self.backup_client = keep(closing(Client(client_config(servers, "-b"))))
        self.producer = keep(BatchProducer(servers))
        self.invoicer = keep(BatchProducer(servers, transactional_id="invoicer"))
        self.accountant = keep(BatchProducer(servers, transactional_id="accountant"))
        self.worker = keep(Consumer("orders", group_id="worker", bootstrap_servers=servers))
        self.mailer = keep(Consumer("reminders", group_id="mailer", bootstrap_servers=servers))

    def ingest(self, day):
        with BatchProducer(self.servers) as nightly:
            sent = [nightly.send("orders", body_of(one), key=one) for one in orders_of(day)]
        producer, today = self.producer, b"%03d" % day
        sent += [producer.send("archive", body_of(one), key=one) for one in orders_of(day)]
        sent += [producer.send("prices", today, key=b"%d" % one) for one in range(PRODUCTS)]
        delay_ms = REMINDER_DAYS * DAY_MS - DAY_MS // 2
        sent.append(producer.schedule("reminders", today, delay_ms=delay_ms))
        for delivery in sent:
            delivery.result()

    def write_invoices(self, day):
        """Turn each order into an invoice or a dead letter, after one aborted transaction."""
        with suppress(Cancelled, TransactionAborted), self.invoicer.transaction() as tx:
            tx.send("invoices", b"", key=b"aborted").result()
            raise Cancelled
        done = []
        while len(done) < ORDERS_A_DAY:
            records = until(lambda: self.worker.poll(1), "the day's orders")
            good = [record for record in records if not is_bad(record.key)]
            for record in records:
                assert record.value == body_of(record.key)
                if is_bad(record.key):
                    self.worker.reject(record)
                    done.append(record)
            # A leader may move meanwhile. The records of an aborted transaction come again.
            with suppress(TransactionAborted):
                with self.invoicer.transaction() as tx:
                    for record in good:
                        tx.send("invoices", b"", key=record.key)
                        tx.ack(self.worker, record)
                done += good
        self.worker.commit()
        assert keys_of(done) == orders_of(day)

    def send_reminders(self, day):
        if day > REMINDER_DAYS:
            (record,) = until(lambda: self.mailer.poll(1), "the day's reminder")
            assert int(record.value) == day - REMINDER_DAYS
            self.mailer.ack(record)
            self.mailer.commit()

    def look_at_orders(self, day):
        """Read with a group that never returns. A segment holds a week, and then stays for one."""
        found = keys_of(read_all(self.servers, "orders", group_id=f"look-{day}"))
        week = orders_of(*range(max(1, day - 6), day + 1))
        assert found[-len(week) :] == week
        assert len(found) == len(set(found)) <= 17 * ORDERS_A_DAY

    def bill(self, day):
        """Run the monthly job, whose group and transactional id are unused in between."""
        last = max(self.billing_days, default=0)
        found = read_all(self.servers, "invoices", group_id="billing")
        assert keys_of(found) == invoices_of(*range(last + 1, day + 1))
        if not last:
            self.admin.alter_group("billing", max_attempts=17)
        assert self.admin.describe_group("billing").settings["max_attempts"] == 17
        with self.accountant.transaction() as tx:
            tx.send("statements", b"%d" % day)
        self.billing_days.append(day)

    def back_up(self):
        request = BackupRequest()
        request.wanted_ms = ask(self.backup_client, request).now_ms + 1
        until(lambda: ask(self.backup_client, request).is_done, "a complete checkpoint")

    def audit(self, servers, day):
        """Check all that is meant to stay, on this cluster or on a restored one."""
        every = orders_of(*range(1, day + 1))
        archive = [(one.key, one.value) for one in read_all(servers, "archive")]
        assert archive == [(order, body_of(order)) for order in every]
        assert keys_of(read_all(servers, "orders.worker.dlq")) == list(filter(is_bad, every))
        assert [int(one.value) for one in read_all(servers, "statements")] == self.billing_days
        prices = read_all(servers, "prices")
        assert list({one.key: int(one.value) for one in prices}.values()) == [day] * PRODUCTS
        assert len(prices) <= 30 * PRODUCTS
        unbilled = invoices_of(*range(self.billing_days[-1] + 1, day + 1))
        assert keys_of(read_all(servers, "invoices", group_id="billing")) == unbilled
        with Admin(servers) as admin:
            assert len(admin.list_scheduled("reminders")) == REMINDER_DAYS
