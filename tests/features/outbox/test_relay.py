"""The relay: refused rows, names, rights, health checks and signals."""

import re
import signal
from contextlib import closing, suppress

import pytest

from ringlog._outbox import position
from ringlog.client import (
    Admin,
    BatchProducer,
    InvalidArgument,
    NotAuthorized,
    ProducerFenced,
    RinglogError,
)
from ringlog.testing import LocalBroker
from tests.features.metrics.scraping import get
from tests.features.outbox.shop import Shop, metric, metrics_address, relay_process, values
from tests.fixtures.clients import make_topic
from tests.fixtures.mirror import Pair
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


def test_refused_rows_hold_only_their_topics(shop, local):
    with Admin(local.address) as admin:
        admin.create_topic("small", config={"max.message.bytes": 1024})
        admin.create_topic("keyed", config={"cleanup.policy": "compact"})
        admin.create_topic("memory", config={"storage": "memory"})
    shop.send("Orders", 1, 2)  # it does not exist, and MariaDB must not take it for "orders"
    shop.send("small", 1, 2, "x" * 2_000, 4)
    shop.send("keyed", "no key")
    shop.send("memory", 1)
    shop.send("orders", 1, 2, 3)
    with pytest.raises(RinglogError, match=r"row (\d+) was refused.*ringlog outbox discard \1"):
        shop.drain(local.address)
    assert values(local) == ["1", "2", "3"]
    assert values(local, "small") == ["1", "2"]
    assert shop.waiting() == ["Orders", "Orders", "small", "small", "keyed", "memory"]


def test_held_topic_is_reported_and_continues_after_the_remedy(small_shop, local, tmp_path):
    small_shop.send("missing", 1, 2)
    small_shop.send("orders", "damaged", 2)
    small_shop.sql("UPDATE ringlog_outbox SET uuid = 'x''' WHERE id = 3")
    small_shop.sql("UPDATE ringlog_outbox SET created_ms = created_ms - 600000")
    options = ("--metrics-listen", "127.0.0.1:0")
    with relay_process(tmp_path / "log", small_shop, local.address, *options) as relay:
        address = metrics_address(relay)
        until(lambda: metric(address, "held_topics") == 2)
        until(lambda: metric(address, 'health{state="stuck"}'))
        assert metric(address, "oldest_row_age_seconds") >= 600
        assert get(address, "/healthz")[0] == 200
        assert f"ringlog topic create -b {local.address} missing" in relay.log
        local.create_topic("missing")
        discard = re.search(r"ringlog (outbox discard 3)", relay.log)[1].split()
        assert ringlog(*discard, "--database-url", small_shop.url).returncode == 0
        until(lambda: metric(address, 'health{state="ok"}'))
        until(lambda: metric(address, "oldest_row_age_seconds") == 0)
        until(lambda: metric(address, "rows_sent_total") == 3)
        relay.terminate()
        assert relay.exit_code() == 0
    assert (values(local, "missing"), values(local)) == (["1", "2"], ["2"])
    assert relay.log.count("was refused") == 2
    assert relay.log.endswith("sent 3 rows\n")


def test_relay_waits_for_the_cluster_and_stops_meanwhile(small_shop, local, tmp_path):
    options = ("--metrics-listen", "127.0.0.1:0")
    with relay_process(tmp_path / "log", small_shop, local.address, *options) as relay:
        address = metrics_address(relay)
        until(lambda: get(address, "/readyz")[0] == 200)
        small_shop.send("orders", 0)
        until(lambda: not small_shop.waiting())
        local.kill()
        small_shop.send("orders", 1)
        until(lambda: get(address, "/readyz") == (503, "waiting for the cluster\n"))
        until(lambda: metric(address, "oldest_row_age_seconds") > 0)
        assert get(address, "/healthz")[0] == 200
        relay.send_signal(signal.SIGTERM)
        assert relay.exit_code() == 0
    assert "flush again" not in relay.log  # an operator cannot follow a client's hint
    local.restart()
    small_shop.drain(local.address, None)
    assert values(local) == ["0", "1"]


def test_interrupted_run_to_the_end_is_a_failure(small_shop, local, tmp_path):
    local.kill()
    options = ("--until-end", "--metrics-listen", "127.0.0.1:0")
    with relay_process(tmp_path / "log", small_shop, local.address, *options) as relay:
        metrics_address(relay)
        relay.terminate()
        assert relay.exit_code() > 0


def test_databases_do_not_disturb_each_other(small_shop, local, tmp_path):
    with (
        closing(Shop(f"sqlite:///{tmp_path}/other.db")) as other,
        closing(Shop(f"sqlite:///{tmp_path}/unnamed.db")) as unnamed,
        relay_process(tmp_path / "log", small_shop, local.address, "--name", "shop") as relay,
    ):
        small_shop.send("orders", 1)
        until(lambda: not small_shop.waiting())
        with pytest.raises(InvalidArgument, match="another database's outbox is named 'shop'"):
            other.drain(local.address, "shop")
        with pytest.raises(InvalidArgument, match=r"named 'shop', not 'staging'.*is a copy"):
            small_shop.drain(local.address, "staging")
        other.sql("DELETE FROM ringlog_outbox_identity")
        other.drain(local.address, "other")
        unnamed.send("orders", 2)
        unnamed.drain(local.address, None)
        small_shop.send("orders", 3)
        until(lambda: not small_shop.waiting())

        small_shop.drain(local.address, None)  # it finds the name, and takes over
        small_shop.send("orders", 4)
        assert relay.exit_code() != 0
        assert "another relay has taken over" in relay.log
        assert "--redundant" in relay.log
    assert (values(local), small_shop.waiting()) == (["1", "2", "3"], ["orders"])


def test_row_of_a_restored_database_is_not_taken_for_the_last_batch(small_shop, local):
    small_shop.send("orders", 1)
    small_shop.drain(local.address)
    small_shop.send("orders", 2)
    small_shop.sql("UPDATE ringlog_outbox SET id = 1")
    small_shop.drain(local.address)
    assert values(local) == ["1", "2"]


def test_copy_of_a_sent_row_is_sent(small_shop, local):
    small_shop.send("orders", 1)
    small_shop.sql("CREATE TABLE archive AS SELECT * FROM ringlog_outbox")
    small_shop.drain(local.address)
    small_shop.sql("UPDATE archive SET id = 2")
    small_shop.sql("INSERT INTO ringlog_outbox SELECT * FROM archive")
    small_shop.drain(local.address)
    assert values(local) == ["1", "1"]


def fail_to_delete(shop, log_path, address, *options):
    """Leave a batch both in the cluster and in the table."""
    shop.sql(
        "CREATE TRIGGER keep BEFORE DELETE ON ringlog_outbox BEGIN SELECT RAISE(FAIL, 'no'); END"
    )
    with relay_process(log_path, shop, address, "--name", "shop", *options) as relay:
        relay.wait_for_log("waiting for the database")
    shop.sql("DROP TRIGGER keep")


def test_position_is_found_behind_aborted_batches(small_shop, local, tmp_path):
    small_shop.send("orders", 1)
    fail_to_delete(small_shop, tmp_path / "log", local.address)
    name = "ringlog-outbox.shop"
    with BatchProducer(local.address, transactional_id=name) as producer:
        for _ in range(20):
            with suppress(KeyError), producer.transaction() as tx:
                tx.send(name, "aborted", "position").result()
                raise KeyError
    small_shop.drain(local.address)
    assert (values(local), small_shop.waiting()) == (["1"], [])
    with Admin(local.address) as admin:
        assert admin.describe_topic(name).config["cleanup.policy"] == "compact"


def test_position_topic_is_compacted_or_reported(small_shop, caplog):
    with LocalBroker(auto_create_topics=True) as broker, Admin(broker.address) as admin:
        small_shop.drain(broker.address)
        assert admin.describe_topic("ringlog-outbox.shop").config["cleanup.policy"] == "compact"
        assert "compacted" not in caplog.text
        admin.alter_topic("ringlog-outbox.shop", {"cleanup.policy": "delete", "retention.ms": -1})
        small_shop.drain(broker.address)
    assert "topic alter ringlog-outbox.shop --config cleanup.policy=compact" in caplog.text


def test_position_cannot_change_after_it_is_read(small_shop, local, monkeypatch):
    """An older relay tries to commit one more row after each reading."""
    name, read_position = "ringlog-outbox.shop", position.read_position
    small_shop.drain(local.address)
    small_shop.send("orders", 1, 2, 3)
    (identity,) = small_shop.sql("SELECT uuid FROM ringlog_outbox_identity")
    rows = enumerate(small_shop.sql("SELECT uuid FROM ringlog_outbox ORDER BY id"), 1)

    def read_and_be_overtaken(*arguments):
        found = read_position(*arguments)
        row_id, uuid = next(rows)
        with suppress(ProducerFenced), older.transaction() as tx:
            tx.send("orders", row_id)
            tx.send(name, {"outbox": identity, "ids": [row_id], "uuids": [uuid]}, "position")
        return found

    monkeypatch.setattr(position, "read_position", read_and_be_overtaken)
    with BatchProducer(local.address, transactional_id=name, value_serializer="json") as older:
        small_shop.drain(local.address)
    assert values(local) == ["1", "2", "3"]


def test_relay_continues_at_the_standby_site(small_shop, tmp_path):
    with Pair(tmp_path) as pair:
        make_topic(pair.first.address, "orders")
        small_shop.send("orders", 1)
        fail_to_delete(small_shop, tmp_path / "log", pair.first.address)
        pair.copy("orders", "ringlog-outbox.shop")
        pair.lose_first()
        small_shop.send("orders", 2)
        small_shop.drain(pair.first.address, standby_servers=pair.second.address)
        assert pair.second.values("orders") == [b"1", b"2"]


def test_rights_of_the_manual_suffice_and_a_missing_one_is_named(small_shop):
    with (
        LocalBroker(keys=True) as broker,
        Admin(broker.address, credentials=broker.credentials) as admin,
    ):
        broker.create_topic("orders")
        broker.create_topic("wages")
        key = str(broker.add_user("shop", "write", topic="orders"))
        admin.allow("shop", "describe", topic="wages")
        small_shop.send("orders", 1)
        with pytest.raises(NotAuthorized, match=r"ringlog-outbox\.shop"):
            small_shop.drain(broker.address, credentials=key)
        admin.allow("shop", "create,read", topic="ringlog-outbox.shop")
        admin.allow("shop", "write", transactional_id="ringlog-outbox.shop")
        with pytest.raises(NotAuthorized, match=r"write topic 'ringlog-outbox\.shop"):
            small_shop.drain(broker.address, credentials=key)
        admin.allow("shop", "write", topic="ringlog-outbox.shop")
        small_shop.send("wages", 1)
        small_shop.send("orders", 2)
        with pytest.raises(RinglogError, match="acl allow shop --topic wages"):
            small_shop.drain(broker.address, credentials=key)
        assert (values(broker), small_shop.waiting()) == (["1", "2"], ["wages"])


@pytest.mark.parametrize(
    ("url", "options", "message"),
    [
        ("sqlite://", (), "has no table ringlog_outbox"),
        ("sqlite://", ("--name", "two words"), "invalid outbox name"),
        ("sqlite://", ("--engine", "shop:engine"), "either --database-url or --engine"),
        ("sqlite://", ("--redundant", "--until-end"), "leave out --until-end"),
        ("sqlite://", ("--schema", "north"), "SQLite has no schemas"),
        ("sqlite://", ("--schema", "100%"), "invalid schema name"),
        ("sqlite://", ("--metrics-listen", "port"), "--metrics-listen"),
        ("postgres://anna:secret@127.0.0.1:9/shop", (), "does not know its scheme"),
        ("postgresql+pg8000://anna:secret@127.0.0.1:9/shop", (), "driver is missing"),
    ],
)
def test_wrong_settings_end_the_command(url, options, message):
    result = ringlog("outbox", "relay", "-b", "127.0.0.1:9", "--database-url", url, *options)
    assert result.returncode == 2
    assert message in result.stderr.decode()
    assert b"secret" not in result.stderr
