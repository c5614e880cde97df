"""What a client with `standby_servers` may do at a site that is no longer the primary."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import BatchProducer, Credentials, errors
from ringlog.client.runtime.config import ClientConfig
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.sites import SiteClient
from ringlog.tools.cli import main
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.mirror import Pair, mirror_between
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


def send(site, *values):
    with BatchProducer(site.address) as producer:
        for value in values:
            producer.send("orders", value).result()


def start_sending(producer, topic):
    """Send on another thread, since `send` waits for the topic's metadata. Check that it waits."""
    threads = ThreadPoolExecutor(1)
    waiting = threads.submit(lambda: producer.send(topic, b"x").result())
    threads.shutdown(wait=False)
    with pytest.raises(TimeoutError):
        waiting.result(0.5)
    return waiting


def values(consumer, count):
    return [record.value for record in read(consumer, count)]


def reader(site, standby_address):
    """A consumer without a group. Its fetches wait long enough to span a switch."""
    settings = {"auto_offset_reset": "earliest", "fetch_max_wait_ms": 20_000}
    return consumer_of(site.address, "orders", standby_servers=standby_address, **settings)


@pytest.fixture
def creating_pair(tmp_path):
    with Pair(tmp_path, auto_create_topics=True) as sites:
        make_topic(sites.first.address, "orders")
        sites.copy("orders")
        yield sites


def test_a_producer_that_starts_after_a_switch_creates_its_topic_on_the_primary(
    creating_pair, clients
):
    first, second = creating_pair.first, creating_pair.second
    creating_pair.promote(second)
    with clients.producer(first.address, standby_servers=second.address) as producer:
        producer.send("invoices", b"x").result()
    assert first.admin.list_topics() == ["orders"]
    assert second.values("invoices") == [b"x"]
    assert creating_pair.promote(first).is_drained


def test_a_connected_producer_waits_for_the_primary_instead_of_using_the_standby(creating_pair):
    first, second = creating_pair.first, creating_pair.second
    with (
        CuttingProxy(second.address) as proxy,
        BatchProducer(first.address, standby_servers=proxy.address) as producer,
    ):
        proxy.refuse()
        producer.send("orders", b"before").result()
        creating_pair.promote(second)
        waiting = start_sending(producer, "invoices")
        proxy.restore()
        waiting.result(WAIT_TIMEOUT_S)
    assert first.admin.list_topics() == ["orders"]
    assert second.values("invoices") == [b"x"]


def test_a_producer_that_waits_at_a_standby_continues_when_it_is_promoted(pair):
    make_topic(pair.first.address, "orders")
    pair.copy("orders")
    pair.first.stop()
    with BatchProducer(pair.second.address, standby_servers=pair.first.address) as producer:
        waiting = start_sending(producer, "orders")
        pair.lose_first()
        assert waiting.result(WAIT_TIMEOUT_S).offset == pair.second.gap_end("orders")


@pytest.mark.parametrize("ends_at", ["the other site", "the same site"])
def test_a_consumer_rewinds_although_a_failback_replaced_its_topic(pair, caplog, ends_at):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 2)
    pair.copy("orders")
    send(first, b"lost")
    with CuttingProxy(second.address) as proxy:
        proxy.refuse()
        with reader(first, proxy.address) as consumer:
            assert values(consumer, 3) == [b"0", b"1", b"lost"]
            Promoter(None, second.client, force=True).promote()
            send(second, b"new 1", b"new 2")
            with pair.mirror():
                pair.wait_for_copy("orders")
            assert consumer.poll(0.2) == []
            if ends_at == "the other site":
                proxy.restore()
            else:
                pair.promote(first)
            assert values(consumer, 2) == [b"new 1", b"new 2"]
    assert "offset 3 is beyond the end of the log; continuing at 2" in caplog.text


def test_planned_switches_give_a_consumer_no_duplicates(pair, caplog):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 1)
    with pair.mirror(), CuttingProxy(second.address) as proxy:
        pair.wait_for_copy("orders")
        proxy.refuse()  # so that the copy reaches the demoted site before the consumer moves
        with reader(first, proxy.address) as consumer:
            seen = values(consumer, 1)
            pair.promote(second)
            send(second, b"1")
            pair.wait_for_copy("orders")
            seen += [record.value for record in consumer.poll(0.3)]
            proxy.restore()
            until(lambda: "moving to the site" in caplog.text)
            pair.promote(first)
            send(first, b"2")
            seen += values(consumer, 3 - len(seen))
    assert seen == [b"0", b"1", b"2"]
    assert "beyond the end" not in caplog.text


def test_a_consumer_does_not_rewind_to_a_promotion_of_its_own_site(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 1)
    pair.copy("orders")
    with reader(first, second.address) as consumer:
        read(consumer, 1)
        pair.promote(first, force=True)
        fill(first.address, "orders", 2)
        assert [record.offset for record in read(consumer, 2)] == [1, 2]
        pair.copy("orders")
        pair.promote(second)
        send(second, b"new")
        assert values(consumer, 1) == [b"new"]


def site_client_of(site):
    return SiteClient(ClientConfig((site.address,), credentials=Credentials.load(site.admin_key)))


@pytest.fixture
def secured(tmp_path):
    """Two paired sites with their own keys, and a function that forces a switch."""
    with SecuredBroker(tmp_path / "first") as first, SecuredBroker(tmp_path / "second") as second:
        with first.admin() as admin:
            admin.create_topic("orders")
        source, target = site_client_of(first), site_client_of(second)
        with source, target, second.admin() as admin:
            with mirror_between(source, target, copies_access=False):
                until(lambda: admin.list_topics() == ["orders"])
            yield first, second, Promoter(source, target, force=True).promote


def at(site, *words):
    return main([*words, "-b", site.address, "--credentials", str(site.admin_key)])


def test_a_client_names_each_missing_step_of_the_key_recipe(secured, caplog, capsys):
    first, second, switch = secured
    key_file = first.add_user("shop", topic="orders")

    def shown(path):
        capsys.readouterr()
        assert main(["keys", "show", str(path), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    settings = {"standby_servers": second.address, "credentials": key_file}
    with BatchProducer(first.address, delivery_timeout_ms=3000, **settings) as producer:
        producer.send("orders", b"before").result()
        until(lambda: f"cannot follow a failover to {second.address}" in caplog.text)
        assert "ringlog keys trust" in caplog.text
        switch()
        with pytest.raises(errors.DeliveryExpired, match="not in this client's key file"):
            producer.send("orders", b"refused").result(WAIT_TIMEOUT_S)

        broker_key = shown(second.admin_key)["broker_keys"][0]
        assert main(["keys", "trust", str(key_file), "--add", broker_key]) == 0
        until(lambda: "ringlog user add NAME --public-key" in caplog.text)

    assert at(second, "user", "add", "shop", "--public-key", shown(key_file)["public_key"]) == 0
    assert at(second, "acl", "allow", "shop", "--topic", "orders", "--operations", "write") == 0
    with BatchProducer(first.address, **settings) as producer:
        assert producer.send("orders", b"after").result(WAIT_TIMEOUT_S).offset == 1


def test_records_wait_for_partitions_that_their_producer_may_not_add(secured, caplog):
    first, second, _ = secured
    key_file = first.add_user("shop", "write", topic="orders")
    broker_key = Credentials.load(second.admin_key).broker_keys[0]
    assert main(["keys", "trust", str(key_file), "--add", broker_key]) == 0
    with first.admin() as old, second.admin() as new:
        new.add_user("shop", Credentials.load(key_file).public_key)
        new.allow("shop", "write", topic="orders")
        old.add_partitions("orders", 2)
        settings = {"standby_servers": second.address, "credentials": key_file}
        with BatchProducer(first.address, **settings) as producer:
            producer.send("orders", b"before", partition=1).result()
            with site_client_of(second) as target:
                Promoter(None, target, force=True).promote()
            until(lambda: "moving to the site" in caplog.text)
            waiting = producer.send("orders", b"after", partition=1)
            until(lambda: "records wait until topic 'orders' has 2 partitions" in caplog.text)
            new.add_partitions("orders", 2)
            assert waiting.result(WAIT_TIMEOUT_S).offset == 0


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--public-key", "shop.key"], "ringlog keys show"),
        (["--public-key", ""], "64 lower-case"),
        (["--public-key", "0" * 64, "--no-key"], "give one of"),
        ([], "give one of"),
    ],
)
def test_user_add_needs_exactly_one_valid_key_option(broker, capsys, words, said):
    assert main(["user", "add", "shop", *words, "-b", broker.address]) == 2
    assert said in capsys.readouterr().err
