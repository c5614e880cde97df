"""Dead letters that were stored but not yet marked as finished are not copied again.

Format 2, written by 0.2.0, has one such record. Format 3 has a batch of them. The archives were
written by running this file with a folder as its argument. Never replace them.
"""

import sys
from pathlib import Path

import pytest

from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import Busy
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

REJECTED = range(0, 400, 2)


def write(folder):
    """Reject records, and stop the broker after the second write to the dead-letter topic."""
    name = "finish_copies" if hasattr(Ledger, "finish_copies") else "finish_copy"
    finish, calls = getattr(Ledger, name), []

    def finish_once(*arguments):
        calls.append(arguments)
        if len(calls) > 1:
            raise Busy("stopped")
        return finish(*arguments)

    setattr(Ledger, name, finish_once)
    with InProcessBroker(folder) as broker, Admin(broker.address) as admin:
        admin.create_topic("jobs", config={"retention.ms": -1})
        with BatchProducer(broker.address) as producer:
            for number in range(REJECTED.stop):
                producer.send("jobs", b"%d" % number)
        with Consumer("jobs", group_id="workers", bootstrap_servers=broker.address) as consumer:
            records = [record for _, record in zip(range(REJECTED.stop), consumer, strict=False)]
            for record in records:
                (consumer.reject if record.offset in REJECTED else consumer.ack)(record)
        until(lambda: len(calls) > 1)


@pytest.mark.parametrize("version", [2, 3])
def test_half_finished_dead_letters_are_stored_once(version, tmp_path):
    unpack(Path(__file__).with_name(f"data_dead_letters_{version}.tar.xz"), tmp_path)
    with (
        InProcessBroker(tmp_path / "data") as broker,
        Admin(broker.address) as admin,
        Consumer(bootstrap_servers=broker.address) as reader,
    ):
        until(lambda: admin.describe_group("workers").partitions[0].committed == REJECTED.stop)
        assert [int(copy.value) for copy in reader.replay("jobs.workers.dlq")] == list(REJECTED)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
