"""A redrive for one group names the Kafka groups that would get its copies, and needs force."""

from contextlib import closing

import confluent_kafka as kafka

from ringlog.client import Admin, Consumer
from ringlog.testing import LocalBroker
from ringlog.tools.cli import main
from tests.fixtures.waiting import until


def test_redrive_and_resend_name_the_kafka_groups_and_the_header(capfd):
    def kafka_consumer(group):
        settings = {"group.id": group, "auto.offset.reset": "earliest"}
        return closing(kafka.Consumer({"bootstrap.servers": broker.kafka_address, **settings}))

    def load():
        with kafka_consumer("warehouse") as consumer:
            consumer.subscribe(["t"])
            return until(lambda: consumer.poll(0.1))

    def dlq(command, *options, is_refused=False):
        code = main(["dlq", command, "t", "ledger", *options, "-b", broker.address])
        assert bool(code) == is_refused
        return " ".join(capfd.readouterr().err.split())

    with LocalBroker() as broker, Admin(broker.address) as admin:
        broker.produce("t", "one")
        for group in ("ledger", "audit"):
            with Consumer("t", group_id=group, bootstrap_servers=broker.address) as consumer:
                consumer.run(consumer.reject, until_end=True)
        until(lambda: admin.count_dead_letters("t", "ledger"))
        load()
        with kafka_consumer("spark") as assigned:
            assigned.commit(offsets=[kafka.TopicPartition("t", 0, 1)], asynchronous=False)

        assert "again: audit, spark, warehouse" in dlq("redrive", "--dry-run", "--all-groups")
        resend = ["resend", "--record", "0@0", "--value", "two"]
        for words in (["redrive"], resend):
            assert "a second time: warehouse" in dlq(*words, is_refused=True)
        assert len(broker.records("t")) == admin.count_dead_letters("t", "ledger", pending=True)
        for words in (["redrive", "--dry-run"], [*resend, "--force"]):
            text = dlq(*words)
            assert "again: warehouse; they must skip" in text
            assert "if they use Kafka clients: spark;" in text
            assert "ringlog.redrive.group" in text
            assert "audit" not in text
            assert text.count("warehouse") == 1
        assert dict(load().headers())["ringlog.redrive.group"] == b"ledger"
