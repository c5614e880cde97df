"""A group can forget a topic that it no longer reads."""

import asyncio
import json

import pytest

from ringlog.client import Admin, AsyncAdmin, Consumer
from ringlog.client.errors import (
    GroupNotEmpty,
    InvalidArgument,
    RinglogError,
    UnknownGroup,
    UnknownPartition,
)
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.consumer_group import read
from tests.fixtures.waiting import until


def worker(address, *topics, **settings):
    return Consumer(topics, bootstrap_servers=address, group_id="mail", **settings)


def read_both(address, **settings):
    """Have the group ack two invoices, and reject two refunds."""

    def handle(record):
        if record.topic == "refunds":
            consumer.reject(record, "no")

    for topic in ("invoices", "refunds"):
        make_topic(address, topic, 2)
    with worker(address, "invoices", "refunds", **settings) as consumer:
        consumer.run(handle, until_end=True)
    with Admin(address) as admin:
        until(lambda: offsets(admin) == {"invoices": 2, "refunds": 2})


def offsets(admin):
    return {row.topic: row.committed for row in admin.describe_group("mail").partitions}


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_running_group_forgets_the_topic_that_it_has_dropped(broker, capsys, mode):
    def run(*words):
        capsys.readouterr()
        assert main(["group", *words, "-b", broker.address]) == 0
        return "".join(capsys.readouterr())

    read_both(broker.address, group_mode=mode)
    fill(broker.address, "refunds", 5)
    with Admin(broker.address) as admin, worker(broker.address, "invoices") as consumer:
        text = run("describe", "mail")
        assert "no member reads refunds" in text
        assert f"ringlog group delete -b {broker.address} mail --topic refunds" in text
        assert json.loads(run("describe", "mail", "--json"))["unread_topics"] == ["refunds"]
        run("delete", "mail", "--topic", "refunds")
        assert "refunds" not in run("describe", "mail") + run("list")
        assert offsets(admin) == {"invoices": 2}
        fill(broker.address, "invoices", 1)
        assert [one.offset for one in read(consumer, bool)] == [2]


def test_the_dead_letters_stay_and_the_offsets_are_gone_after_a_restart(tmp_path):
    async def forget():
        async with AsyncAdmin(broker.address) as admin:
            await admin.delete_group("mail", topic="refunds")

    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        read_both(broker.address)
        assert admin.redrive("refunds", "mail", match=lambda one: one.offset == 0).redriven == 1
        assert admin.describe_group("mail").unread_topics == (), "the group has no members"
        asyncio.run(forget())
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        assert offsets(admin) == {"invoices": 2}
        with pytest.raises(UnknownGroup, match="no longer reads refunds"):
            admin.redrive("refunds", "mail")
        with worker(broker.address, "refunds") as consumer:
            assert read(consumer, bool)[0].offset == 0
        assert admin.redrive("refunds", "mail").redriven == 1


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_refusals_delete_nothing(broker, mode):
    read_both(broker.address, group_mode=mode)
    with Admin(broker.address) as admin:
        with worker(broker.address, "refunds"), pytest.raises(GroupNotEmpty, match="reads it"):
            admin.delete_group("mail", topic="refunds")
        with pytest.raises(UnknownPartition, match="no offsets in topic 'refund'"):
            admin.delete_group("mail", topic="refund")
        with pytest.raises(UnknownGroup):
            admin.delete_group("post", topic="refunds")
        with pytest.raises(InvalidArgument):
            admin.delete_group("mail", topic="")
        assert main(["group", "delete", "mail", "--topic=", "-b", broker.address]) == 2
        assert offsets(admin) == {"invoices": 2, "refunds": 2}


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_member_that_still_holds_a_record_reads_the_topic(broker, mode):
    read_both(broker.address, group_mode=mode)
    fill(broker.address, "refunds", 1)
    with Admin(broker.address) as admin, worker(broker.address, "refunds") as consumer:
        read(consumer, bool)
        consumer.subscribe("invoices")
        with pytest.raises(GroupNotEmpty):
            admin.delete_group("mail", topic="refunds")


def test_a_dead_letter_that_is_not_written_yet_keeps_the_topic(broker):
    read_both(broker.address)
    fill(broker.address, "refunds", 1)
    with Admin(broker.address, request_timeout_ms=2_000) as admin:
        admin.alter_topic("refunds.mail.dlq", {"cleanup.policy": "compact"})  # needs keys
        with worker(broker.address, "refunds") as consumer:
            consumer.reject(read(consumer, bool)[0], "no")
        with pytest.raises(RinglogError, match="still being dead-lettered"):
            admin.delete_group("mail", topic="refunds")
        assert offsets(admin) == {"invoices": 2, "refunds": 2}
