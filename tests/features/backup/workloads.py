"""Applications that work during a round, and what must hold for each after a restore.

Each has topics of its own. Its input exists from the start, so that a restore cannot hide progress
that is too new by cutting it off at the end of the input.
"""

import threading
import time
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import patch

from ringlog.broker.backup.source import Source
from ringlog.client import Admin, BatchProducer, ImportJob
from ringlog.client.errors import RinglogError, UnknownGroup
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest, BackupStatus
from ringlog.client.protocol.scheduled import SUFFIX
from ringlog.client.runtime.config import ClientConfig
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.waiting import until

INPUTS = 70


def values(address, topic):
    with consumer_of(address) as consumer:
        return [one.value for one in consumer.replay(topic, include_redriven=True)]


def committed(address, group):
    with Admin(address) as admin:
        try:
            return sum(max(0, one.committed) for one in admin.describe_group(group).partitions)
        except UnknownGroup:
            return 0


class Transfers:
    """Each order becomes a debit and a credit, in one transaction with its ack."""

    result = "credits"

    def __init__(self, address):
        make_topic(address, "orders", INPUTS)
        make_topic(address, "debits")
        make_topic(address, "credits")

    def work(self, address):
        with (
            consumer_of(address, "orders", group_id="ledger") as consumer,
            BatchProducer(address, transactional_id="ledger") as producer,
        ):
            (order,) = read(consumer, 1)
            with producer.transaction() as tx:
                tx.send("debits", order.value)
                tx.send("credits", order.value)
                tx.ack(consumer, order)

    def check(self, address, is_complete):
        acked = [b"%d" % number for number in range(committed(address, "ledger"))]
        for topic in ("debits", "credits"):
            found = values(address, topic)
            assert (found if is_complete else found[: len(acked)]) == acked, (topic, found, acked)


class Rejects:
    """Each job becomes a dead letter."""

    topic = "jobs"
    result = "jobs.jobs.dlq"

    def __init__(self, address):
        make_topic(address, self.topic, INPUTS)

    def work(self, address):
        with consumer_of(address, self.topic, group_id=self.topic) as consumer:
            (job,) = read(consumer, 1)
            consumer.reject(job, reason="bad")
        until(lambda: committed(address, self.topic) > job.offset)

    def check(self, address, _is_complete):
        assert committed(address, self.topic) <= len(values(address, self.result))


class Redrives:
    """Dead letters return to their topic, one at a time."""

    result = "tasks"

    def __init__(self, address):
        self._count = 0
        make_topic(address, "tasks", INPUTS)
        with consumer_of(address, "tasks", group_id="tasks") as consumer:
            for task in read(consumer, INPUTS):
                consumer.reject(task, reason="bad")
        until(lambda: committed(address, "tasks") == INPUTS)

    def work(self, address):
        with Admin(address) as admin:
            result = admin.redrive("tasks", "tasks", match=lambda one: one.offset == self._count)
        assert result.redriven == 1
        self._count += 1

    def check(self, address, _is_complete):
        with Admin(address) as admin:
            letters = admin.list_dead_letters("tasks", "tasks")
        assert sum(one.redriven for one in letters) <= len(values(address, "tasks")) - INPUTS


class Deliveries:
    """Scheduled records become due, one at a time."""

    result = "mail"

    def __init__(self, address):
        self._count = 0
        make_topic(address, "mail")
        self._schedule(address, range(INPUTS), 3_600_000)

    def _schedule(self, address, numbers, delay_ms):
        due_ms = int(time.time() * 1000) + delay_ms
        with BatchProducer(address, raise_on_failure=True) as producer:
            for number in numbers:
                producer.schedule("mail", b"%d" % number, deliver_at=due_ms, id=str(number))

    def _live_keys(self, address):
        with consumer_of(address) as consumer:
            latest = {one.key: one.value for one in consumer.replay("mail" + SUFFIX)}
        return {key for key, value in latest.items() if value is not None}

    def work(self, address):
        self._schedule(address, [self._count], 0)
        self._count += 1
        until(lambda: len(self._live_keys(address)) == INPUTS - self._count)

    def check(self, address, _is_complete):
        known = self._live_keys(address) | set(values(address, "mail"))
        assert known >= {b"%d" % number for number in range(INPUTS)}


class Imports:
    """A job stores parts of one record each."""

    result = "sales"

    def __init__(self, address):
        self._count = 0
        make_topic(address, "sales", INPUTS)

    def work(self, address):
        with ImportJob("sales", "days", address) as job:
            job.send_many(str(self._count), [b"day %d" % self._count])
        self._count += 1

    def check(self, address, is_complete):
        days = [b"day %d" % number for number in range(self._count)]
        with ImportJob("sales", "days", address) as job:
            done = [day for number, day in enumerate(days) if job.is_done(str(number))]
        found = values(address, "sales")[INPUTS:]
        assert done
        assert (found if is_complete else found[: len(done)]) == done


WORKLOADS = [Transfers, Rejects, Redrives, Deliveries]


def ask(address, wanted_ms=0):
    with closing(Client(ClientConfig(tuple(address.split(","))))) as client:
        return client.call(AT_CONTROLLER, BackupRequest(wanted_ms)).expect(BackupStatus)


def next_checkpoint(address, *, complete=False):
    """Return the status after a round that begins from now on."""
    wanted_ms = time.time_ns() // 1_000_000 + 1
    time.sleep(0.002)

    def reached():
        status = ask(address, wanted_ms)
        return (status.complete_ms if complete else status.time_ms) >= wanted_ms and status

    return until(reached, lambda: ask(address))


@contextmanager
def between_reads(action, methods=("groups", "survey"), *, in_pauses=False):
    """Call `action` on the backup's thread after each of these reads of the cluster."""
    lock = threading.Lock()
    errors = []
    state = {"is_on": True, "is_paused": False}
    pause_commits = Source.pause_commits

    def noting_pauses(source, token, duration_ms):
        state["is_paused"] = bool(duration_ms)
        return pause_commits(source, token, duration_ms)

    def followed(method):
        def call(*arguments, **named):
            result = method(*arguments, **named)
            with lock:
                if state["is_on"] and state["is_paused"] == in_pauses and not errors:
                    try:
                        action()
                    except BaseException as error:  # noqa: BLE001  raised in the test's thread
                        errors.append(error)
            return result

        return call

    with ExitStack() as stack:
        stack.enter_context(patch.object(Source, "pause_commits", noting_pauses))
        for name in methods:
            stack.enter_context(patch.object(Source, name, followed(getattr(Source, name))))
        try:
            yield
        finally:
            with lock:
                state["is_on"] = False
    if errors:
        raise errors[0]


def unreadable(name, what="records"):
    """Return a context in which the backup cannot read a topic's `records`, or its `ends`."""
    error = RinglogError("it has no leader")
    fetch = Source.fetch
    survey = Source.survey

    def failing_fetch(source, topic, *arguments, **named):
        if topic.name == name:
            raise error
        return fetch(source, topic, *arguments, **named)

    def failing_survey(source, topics):
        found = zip(topics, survey(source, topics), strict=True)
        return [error if topic.name == name else one for topic, one in found]

    if what == "records":
        return patch.object(Source, "fetch", failing_fetch)
    return patch.object(Source, "survey", failing_survey)
