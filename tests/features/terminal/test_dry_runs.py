"""`--dry-run` counts what a deletion would remove, and removes nothing."""

import re

import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.testing import LocalBroker
from ringlog.tools.cli.dry_runs import BOUND_NOTE
from tests.fixtures.waiting import until


@pytest.fixture
def dry_run(shop, broker, piped):
    """Return the lines after the cluster's, and check that nothing has changed."""

    def state():
        topics = [shop.describe_topic(name) for name in shop.list_topics()]
        starts = [[row.log_start for row in one.partitions] for one in topics]
        return [one.config for one in topics], starts, shop.list_groups()

    def run(line):
        before = state()
        code, out, err = piped(*line.split(), "--dry-run", "-b", broker.address)
        note = f"{BOUND_NOTE}\n" if re.search(r"\d records?\b", out + err) else ""
        assert code == 0
        if "alter" in line:  # it explains its counts in other words
            assert ("upper bounds" in err) == bool(note)
        else:
            assert err == f"{note}nothing was changed\n"
        assert state() == before
        cluster, *lines = out.splitlines()
        assert cluster == f"cluster {shop.describe_cluster().cluster_id} at {broker.address}"
        return lines

    return run


def test_topic_delete(dry_run, broker):
    with BatchProducer(broker.address) as producer:
        producer.schedule("orders", b"later", delay_ms=3_600_000).result()
    assert dry_run("topic delete orders") == [
        "would delete topic orders, with 10 records in 2 partitions",
        "would keep its 3 pending dead letters",
        "orders is read by 2 groups:",
        "  billing would lose 0 unprocessed records",
        "  mail would lose 6 unprocessed records",
        "would also delete 1 scheduled record",
    ]


def test_deleting_from_a_dead_letter_topic_counts_the_pending_letters(dry_run, shop):
    shop.discard_dead_letters("orders", "billing", match=lambda letter: letter.offset == 7)
    assert dry_run("topic delete orders.billing.dlq")[1:] == [
        "would delete 2 pending dead letters of group billing"
    ]
    assert dry_run("topic delete-records orders.billing.dlq --partition 0 --before-offset 2") == [
        "would delete 2 records of orders.billing.dlq-0, before offset 2",
        "would delete 1 pending dead letter of group billing",
    ]


def test_topic_delete_records(dry_run, shop):
    shop.delete_records("orders", 0, 1)
    lines = dry_run("topic delete-records orders --partition 0 --before-offset 6")
    assert lines[0] == "would delete 5 records of orders-0, before offset 6"
    assert "  mail would lose 2 unprocessed records" in lines
    lines = dry_run("topic delete-records orders --partition 0 --partition 1 --before-offset -1")
    assert [line.split()[2] for line in lines[:2]] == ["9", "0"]


def test_topic_alter(dry_run, shop):
    lines = dry_run("topic alter orders --config retention.bytes=0")
    assert lines[:2] == [
        "would change retention.bytes of orders from -1 (unlimited) to 0",
        "would delete up to about 10 of 10 records",
    ]
    assert "  mail would lose 6 unprocessed records" in lines
    assert dry_run("topic alter orders --default retention.ms") == [
        "would change retention.ms of orders from 1d to 7d",
        "no record would be deleted",
    ]
    both = "--config cleanup.policy=compact,delete --config retention.ms=1h"
    assert "would delete up to about 10 of 10 records" in dry_run(f"topic alter orders {both}")
    shop.alter_topic(
        "orders", {"cleanup.policy": "compact", "retention.bytes": 0}, accept_loss=True
    )
    assert "up to about 10 of 10" in dry_run("topic alter orders --config cleanup.policy=delete")[1]
    assert "at least 1 replica" in dry_run("topic alter --all --replication-factor 1")[0]


@pytest.mark.parametrize(
    ("before", "change"),
    [
        ({"cleanup.policy": "delete"}, "cleanup.policy=compact"),
        ({}, "segment.ms=1s"),
        ({}, "segment.bytes=16384"),
        ({}, "max.compaction.lag.ms=1s"),
        ({"min.compaction.lag.ms": "1h"}, "min.compaction.lag.ms=0"),
        ({}, "min.cleanable.dirty.ratio=0.1"),
        ({}, "delete.retention.ms=1"),
        ({"cleanup.policy": "compact,delete"}, "retention.ms=1h"),
        (
            {"cleanup.policy": "compact,delete", "retention.bytes": "1GB", "import.source": "x"},
            "import.source=",
        ),
    ],
)
def test_more_compaction_names_the_groups_that_can_lose_records(
    before, change, shop, broker, piped
):
    shop.alter_topic("orders", {"cleanup.policy": "compact", **before}, accept_loss=True)
    _, out, err = piped(
        "topic", "alter", "orders", "--config", change, "--dry-run", "-b", broker.address
    )
    lines = (out + err).splitlines()
    assert any(line.startswith("compaction would delete") for line in lines)
    assert "would delete up to about 10 of 10 records" in lines
    assert "  mail would lose 6 unprocessed records" in lines


def test_each_kind_of_deletion_has_the_same_sentences(dry_run, shop, broker):
    with BatchProducer(broker.address) as producer:
        producer.send("orders", b"backfilled", key="ben", partition=1, timestamp_ms=1)
    losses = [
        "would delete up to about 11 of 11 records",
        "would keep its 3 pending dead letters",
        "orders is read by 2 groups:",
        "  billing would lose 1 unprocessed record",
        "  mail would lose 7 unprocessed records",
    ]
    assert dry_run("topic alter orders --config cleanup.policy=compact")[1:] == losses
    lower = "topic alter orders --config retention.bytes=0 --config retention.ms=1h"
    assert dry_run(lower)[2:] == losses
    shop.alter_topic("orders", {"cleanup.policy": "compact,delete"}, accept_loss=True)
    assert dry_run(lower)[2:] == losses
    assert dry_run("topic alter orders --config segment.ms=1s")[1:] == losses


def test_a_setting_that_may_cost_a_group_its_tombstones_is_refused(shop, broker, piped):
    shop.alter_topic("orders", {"cleanup.policy": "compact"}, accept_loss=True)
    words = ("topic", "alter", "orders", "--config", "delete.retention.ms=9d", "-b", broker.address)
    for options in ((), ("--yes",)):
        code, _, err = piped(*words, *options)
        assert code
        assert "not finished: mail (up to 6); compaction would delete tombstones" in err
    assert "delete.retention.ms" not in shop.describe_topic("orders").overrides
    assert piped(*words, "--accept-loss").code == 0
    assert "delete.retention.ms" in shop.describe_topic("orders").overrides


def test_a_transaction_elsewhere_changes_no_sentence(dry_run, shop, broker):
    commands = ("topic delete orders", "group delete mail")
    before = list(map(dry_run, commands))
    shop.create_topic("other")
    producer = BatchProducer(broker.address, transactional_id="nightly")
    with producer, producer.transaction() as transaction:
        transaction.send("other", b"one")
    assert list(map(dry_run, commands)) == before


def test_group_delete(dry_run):
    assert dry_run("group delete billing") == [
        "would delete group billing, with its settings and its offsets in 2 partitions",
        "no record would be deleted; the group has 0 records left to process",
        "would keep its 3 pending dead letters",
    ]
    assert dry_run("group delete mail --topic orders")[:2] == [
        "would keep group mail, and delete its offsets in 2 partitions of orders",
        "no record would be deleted; the group has 6 records left to process",
    ]


def test_a_dry_run_fails_where_the_command_would(shop, broker, piped):
    with Consumer("orders", group_id="busy", bootstrap_servers=broker.address) as consumer:
        until(lambda: consumer.poll(0.1))
        for line in (
            "topic delete nothing",
            "topic delete-records orders --partition 2 --before-offset 1",
            "topic delete-records orders --partition 0 --before-offset 11",
            "topic delete-records orders --partition 0 --before-offset -2",
            "topic alter orders --config retention=1d",
            "topic alter orders --config storage=memory",
            "topic alter orders --replication-factor 3",
            "topic alter __groups --config retention.ms=1",
            "topic delete __groups",
            "topic delete-records __groups --partition 0 --before-offset -1",
            "group delete nobody",
            "group delete busy",
            "group delete mail --topic nothing",
        ):
            dry = piped(*line.split(), "--dry-run", "-b", broker.address)
            real = piped(*line.split(), "-b", broker.address)
            assert real.code, line
            assert (dry.code, dry.out) == (real.code, ""), line


def test_counts_that_the_user_may_not_see_are_not_reported_as_zero(piped, tmp_path):
    assert piped("keys", "init", tmp_path).code == 0
    keys = {"broker_key": str(tmp_path / "broker.key"), "credentials": str(tmp_path / "admin.key")}
    with LocalBroker(**keys) as secured:
        secured.create_topic("orders")
        as_admin = ("-b", secured.address, "--credentials", keys["credentials"])
        assert (
            piped("group", "reset", "g", "orders", "--to", "latest", "--create", *as_admin).code
            == 0
        )
        as_anna = ("-b", secured.address, "--credentials", secured.add_user("anna", topic="orders"))
        caveat = "groups and dead letters that you may not see are not counted\n"
        assert caveat in piped("topic", "delete", "orders", "--dry-run", *as_anna).out
        assert caveat not in piped("topic", "delete", "orders", "--dry-run", *as_admin).out
