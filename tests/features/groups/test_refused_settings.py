"""A setting is refused if a group may lose records by it, and not for a lag that is safe."""

import pytest

from ringlog.client import Admin, BatchProducer, InvalidConfig
from ringlog.testing import LocalBroker
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker


def test_a_size_limit_with_room_for_the_lag_is_not_refused(tmp_path):
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", 1)
        with BatchProducer(broker.address) as producer:
            for _ in range(40):
                producer.send("t", bytes(1 << 20))
        limit = {"retention.bytes": "30MiB"}  # three batches of the largest size
        admin.reset_group("g", "t", {0: 5}, create=True)
        with pytest.raises(InvalidConfig, match=r"g \(up to 32\)"):
            admin.alter_topic("t", limit)
        admin.reset_group("g", "t", {0: 37})
        admin.alter_topic("t", limit)


def test_a_group_that_acls_hide_loses_nothing_unasked(tmp_path):
    assert main(["keys", "init", str(tmp_path)]) == 0
    key = str(tmp_path / "admin.key")
    with (
        LocalBroker(broker_key=str(tmp_path / "broker.key"), credentials=key) as broker,
        Admin(broker.address, credentials=key) as admin,
    ):
        for topic in ("read", "unread", "secret"):
            broker.produce(topic, "one")
        admin.reset_group("billing", "read", "earliest", create=True)
        admin.reset_group("billing", "secret", "earliest")
        credentials = broker.add_user("anna", topic="read")
        admin.allow("anna", ["alter"], topic="read")
        admin.allow("anna", ["alter"], topic="unread")
        with Admin(broker.address, credentials=credentials) as anna:
            assert anna.list_groups() == []
            listings = anna._run(anna._calls._listings())
            assert {name for one in listings for name in one.hidden_topics} == {"read"}
            with pytest.raises(InvalidConfig, match="hidden by ACLs") as refusal:
                anna.alter_topic("read", {"retention.bytes": 0})
            assert "billing" not in str(refusal.value)
            anna.alter_topic("read", {"retention.ms": "14d"})  # no record is that old
            anna.alter_topic("unread", {"retention.bytes": 0})
            anna.alter_topic("read", {"retention.bytes": 0}, accept_loss=True)
