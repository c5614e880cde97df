"""An input topic, an output topic, and the clients of a worker between them."""

import contextlib
import time

from ringlog.client import Admin, AsyncBatchProducer, AsyncConsumer, BatchProducer, Consumer
from tests.fixtures.clients import fill
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

GROUP_SETTINGS = {"max_attempts": 2, "retry_backoff_ms": 10, "ack_timeout_ms": 600_000}


class Pipeline(contextlib.ExitStack):
    def __init__(self, address, name):
        super().__init__()
        self.address, self.name = address, name
        self.source, self.sink = f"{name}-in", f"{name}-out"
        self.admin = self.enter_context(Admin(address))
        self.admin.create_topic(self.sink, config={"max.message.bytes": 2000})

    def fill(self, records, partitions=1):
        self.admin.create_topic(self.source, partitions=partitions)
        fill(self.address, self.source, records, partitions)

    def producer(self, address=None, **settings):
        settings = {"transactional_id": self.name, "transaction_timeout_ms": 60_000} | settings
        return self.enter_context(BatchProducer(address or self.address, **settings))

    def consumer(self, **settings):
        return self.enter_context(self._member(Consumer, settings))

    def async_producer(self):
        return AsyncBatchProducer(
            self.address, transactional_id=self.name, transaction_timeout_ms=60_000
        )

    def async_consumer(self, **settings):
        return self._member(AsyncConsumer, settings)

    def _member(self, kind, settings):
        settings = GROUP_SETTINGS | settings
        return kind(self.source, bootstrap_servers=self.address, group_id=self.name, **settings)

    def output(self):
        """Return the committed values, as numbers."""
        with Consumer(bootstrap_servers=self.address) as reader:
            return [int(record.value) for record in reader.replay(self.sink)]

    def wait_for_output(self, expected, order=list):
        until(lambda: order(self.output()) == list(expected), self.output)

    def is_finished(self):
        rows = self.admin.describe_group(self.name).partitions
        return bool(rows) and all(row.lag == 0 for row in rows)

    def steps(self):
        """Yield until the group has finished its input."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not self.is_finished():
            assert time.monotonic() < deadline, self.admin.describe_group(self.name)
            yield

    def dead_letters(self):
        letters = self.admin.list_dead_letters(self.source, self.name)
        return [(int(one.record.value), one.attempts, one.reason) for one in letters]


def failing_at(*bad):
    """Return a step of work that raises for these values."""

    def work(record):
        if int(record.value) in bad:
            raise ValueError(f"cannot bill {int(record.value)}")
        assert record.attempt == 1, "a healthy record was charged an attempt"
        return record.value

    return work


def dead_letters_of(*bad):
    return [(number, 2, f"ValueError: cannot bill {number}") for number in bad]


def numbers_except(count, *bad):
    return [number for number in range(count) if number not in bad]
