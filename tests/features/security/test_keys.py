"""Key files, encryption and authentication on a standalone broker."""

import dataclasses
import json
import logging
import re
import shutil
import threading
import traceback

import msgspec
import pytest
import zmq

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.client import (
    Admin,
    AuthenticationFailed,
    BatchProducer,
    Consumer,
    Credentials,
    InvalidArgument,
    NoBrokerReachable,
    RinglogError,
)
from ringlog.client.protocol import messages as m
from ringlog.storage.errors import DamagedState
from ringlog.tools.cli import main
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.ports import free_port
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture
def secured(tmp_path):
    with SecuredBroker(tmp_path / "secured") as running:
        with running.admin() as admin:
            admin.create_topic("orders")
        yield running


@pytest.fixture
def run(secured, capsys):
    """Run a command that contacts the broker, and return its exit code and all its output."""

    def command(*words, key=secured.admin_key):
        capsys.readouterr()
        code = main([*map(str, words), "-b", secured.address, "--credentials", str(key)])
        return code, "".join(capsys.readouterr())

    return command


def keys(*words):
    return main(["keys", *map(str, words)])


def can_connect(address, key):
    with Admin(address, credentials=key) as admin:
        try:
            admin.whoami()
        except AuthenticationFailed:
            return False
    return True


def connections(broker):
    return len(broker.server._reactor.connections)


@pytest.mark.parametrize("problem", ["no key", "unknown key", "other cluster", "no encryption"])
def test_client_says_why_it_cannot_authenticate(secured, broker, clients, problem):
    admin = Credentials.load(secured.admin_key)
    address, credentials, text = {
        "no key": (secured.address, "", "requires a key.*--credentials"),
        "unknown key": (secured.address, Credentials.generate("x", admin.broker_keys), "refused"),
        "other cluster": (
            secured.address,
            dataclasses.replace(admin, broker_keys=(admin.public_key,), path=""),
            "broker's key is not in this client's key file",
        ),
        "no encryption": (broker.address, admin, "does not use keys"),
    }[problem]
    # The timeout is longer than the test waits, so only a prompt error passes.
    settings = {"credentials": credentials, "bootstrap_timeout_ms": 600_000}
    with (
        clients.producer(address, **settings) as one,
        pytest.raises(AuthenticationFailed, match=text),
    ):
        one.send("orders", b"x")
    for group in (None, "billing"):
        with (
            pytest.raises(AuthenticationFailed, match=text),
            clients.consumer(address, "orders", group_id=group, **settings) as one,
        ):
            one.poll(30)


def test_credentials_come_from_the_environment_unless_given(secured, monkeypatch):
    monkeypatch.setenv("RINGLOG_CREDENTIALS", str(secured.add_user("billing")))
    with Admin(secured.address) as default, secured.admin() as given:
        assert (default.whoami(), given.whoami()) == ("billing", "admin")
    assert not can_connect(secured.address, "")


def test_removing_a_user_closes_its_connections_and_its_consumer_raises(secured):
    key = secured.add_user("billing", topic="orders")
    until(lambda: connections(secured) == 0)
    with (
        secured.client_as(key) as _silent,
        Consumer("orders", bootstrap_servers=secured.address, credentials=key) as consumer,
    ):
        until(lambda: consumer.poll(0.05) or consumer.assignment)
        until(lambda: connections(secured) == 2)
        with secured.admin() as admin:
            admin.remove_user("billing")
        with pytest.raises(AuthenticationFailed, match="refused this client's key"):
            consumer.poll(30)
        until(lambda: connections(secured) == 0)


def test_response_does_not_reach_another_user_with_the_same_routing_id(secured):
    def connect(key):
        credentials = Credentials.load(key)
        options = dict(credentials.client_options(credentials.broker_keys[0]))
        return secured.client(options | {zmq.ROUTING_ID: b"same"})

    reader, other = secured.add_user("reader", topic="orders"), secured.add_user("other")
    with connect(reader) as first:
        row = m.FetchPartition("orders", b"", 0, 0, 1000)
        first.send(m.ApiKey.FETCH, m.FetchRequest(30_000, 1, 1000, [row]))
        first.describe_topic("orders")
    until(lambda: connections(secured) == 0)
    with secured.admin() as admin:
        admin.whoami()  # lets the reactor release the routing ID
    with connect(other) as second:
        ask = (m.ApiKey.VERSIONS, m.VersionsRequest("test", "1"), m.VersionsResponse)
        second.call_next(*ask)
        with BatchProducer(secured.address, credentials=secured.admin_key) as producer:
            producer.send("orders", b"private")
        second.call_next(*ask)  # fails if the fetch response comes first


def test_nobody_can_connect_without_the_authenticator(secured):
    reactor, stopped = secured.server._reactor, threading.Event()

    def stop_authenticator():
        reactor.unwatch(reactor.authenticator.socket)
        reactor.authenticator.socket.close()
        stopped.set()

    reactor.post(stop_authenticator)
    assert stopped.wait(30)
    trusted = Credentials.load(secured.admin_key).broker_keys
    for key in (secured.admin_key, Credentials.generate("x", trusted), ""):
        admin = Admin(secured.address, credentials=key, bootstrap_timeout_ms=500)
        with admin, pytest.raises(NoBrokerReachable):
            admin.whoami()


def test_broker_does_not_start_if_its_users_cannot_be_read(tmp_path):
    with SecuredBroker(tmp_path) as broker:
        broker.add_user("billing")
    path = tmp_path / "data" / "registry.json"
    path.write_bytes(path.read_bytes().replace(b"billing", b"BILLING"))
    with pytest.raises(DamagedState), SecuredBroker(tmp_path):
        pass


@pytest.mark.parametrize("encrypted", [True, False])
def test_captured_traffic_has_no_payload_in_clear(tmp_path, encrypted):
    address = f"127.0.0.1:{free_port()}"
    with CuttingProxy(address) as relay:
        relay.captured = traffic = bytearray()
        kind = SecuredBroker if encrypted else InProcessBroker
        with kind(tmp_path, listen=address, advertise=relay.address) as broker:
            settings = {"credentials": broker.admin_key if encrypted else ""}
            with Admin(relay.address, **settings) as admin:
                admin.create_topic("private-topic")
            with BatchProducer(relay.address, **settings) as producer:
                producer.send("private-topic", b"private-value", key=b"private-key")
            settings |= {"bootstrap_servers": relay.address, "group_id": "private-group"}
            with Consumer("private-topic", **settings) as consumer:
                assert read(consumer, 1)[0].value == b"private-value"
    for text in (b"private-topic", b"private-value", b"private-key", b"private-group"):
        assert (text in traffic) is not encrypted


def test_largest_batch_fits_despite_the_encryption_overhead(secured):
    with secured.client_as(secured.admin_key) as client:
        body = m.ProduceRequest(-1, 30_000, [m.ProducePartition("orders", b"", 0)])
        largest = bytes(secured.config.max_message_bytes)
        answer, _ = client.call(m.ApiKey.PRODUCE, body, m.ProduceResponse, [largest])
    assert answer.results[0].error is not None  # it is not a valid batch, but it was answered


def test_commands_add_a_user_and_manage_its_rules(run, tmp_path):
    key = tmp_path / "billing.key"
    assert run("user", "add", "billing", "--out", key)[0] == 0
    assert key.stat().st_mode & 0o777 == 0o600
    assert run("topic", "list", key=key) == (0, "")
    rule = ("billing", "--topic", "orders*", "--group", "billing", "--operations", "read,write")
    assert run("acl", "allow", *rule)[0] == 0
    assert run("acl", "deny", "billing", "--cluster", "--operations", "all")[0] == 0
    assert run("topic", "list", key=key) == (0, "orders\n")
    assert "read,write" in run("acl", "list")[1]
    code, text = run("user", "add", "mine", "--no-key", key=key)
    assert (code, "may not alter the cluster" in text) == (3, True)
    assert run("acl", "remove", *rule)[0] == 0
    assert [acl["effect"] for acl in json.loads(run("acl", "list", "--json")[1])] == ["deny"]
    (user,) = json.loads(run("user", "list", "--json")[1])
    assert user["public_keys"] == [Credentials.load(key).public_key]
    assert run("doctor")[0] in {0, 1}
    assert run("user", "remove", "billing")[0] == 0
    code, text = run("topic", "list", key=key)
    assert (code, "refused this client's key" in text) == (4, True)
    assert "ringlog user list" in run("doctor", "--json", key=key)[1]


def test_key_files_are_never_overwritten_or_left_behind(secured, run, tmp_path):
    before = secured.admin_key.read_bytes(), secured.broker_key.read_bytes()
    assert keys("init", secured.keys) == 2
    assert run("user", "add", "billing", "--out", secured.admin_key)[0] == 2
    assert (
        keys("trust", secured.broker_key, "--remove", Credentials.parse(before[1]).public_key) == 2
    )
    assert (secured.admin_key.read_bytes(), secured.broker_key.read_bytes()) == before
    assert run("user", "list", "--json") == (0, "[]\n")
    assert run("user", "add", "admin", "--out", tmp_path / "new.key")[0] == 3
    assert not (tmp_path / "new.key").exists()


def test_running_producer_survives_the_rotation_of_its_key(secured, run, tmp_path):
    key = secured.add_user("billing", topic="orders")
    old = Credentials.parse(key.read_bytes())
    with BatchProducer(secured.address, credentials=key, linger_ms=0) as producer:
        producer.send("orders", b"before").result(30)
        assert run("user", "rotate", "billing", "--out", tmp_path / "new.key")[0] == 0
        assert can_connect(secured.address, old)
        (tmp_path / "new.key").replace(key)
        assert run("user", "rotate", "billing", "--finish")[0] == 0
        assert producer.send("orders", b"after").result(30).offset == 1
    assert not can_connect(secured.address, old)


def test_admin_key_is_replaced_without_a_restart(secured, tmp_path):
    old = Credentials.load(shutil.copy(secured.admin_key, tmp_path / "old.key"))
    new = tmp_path / "new.key"
    assert keys("rotate", secured.admin_key, "--out", new) == 0
    trust = ("trust", secured.broker_key, "--admin")
    assert keys(*trust, "--add", Credentials.load(new).public_key) == 0
    until(lambda: can_connect(secured.address, new))
    assert can_connect(secured.address, old)
    new.replace(secured.admin_key)
    assert keys(*trust, "--remove", old.public_key) == 0
    until(lambda: not can_connect(secured.address, old))
    assert can_connect(secured.address, secured.admin_key)


def test_broker_that_has_users_warns_when_it_starts_without_its_key(tmp_path, caplog):
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.add_user("billing")
    with InProcessBroker(tmp_path):
        (warning,) = [one for one in caplog.records if "NOT ENFORCED" in one.getMessage()]
    assert warning.levelno == logging.WARNING
    assert "--broker-key" in warning.getMessage()


def test_broker_that_required_keys_drops_them_only_when_told_to(tmp_path, caplog):
    with SecuredBroker(tmp_path) as broker:
        broker.add_user("billing")
    assert "NOT ENFORCED" not in caplog.text
    for settings in ({}, {"insecure": True}):
        with (
            pytest.raises(ConfigError, match="--no-require-keys"),
            InProcessBroker(tmp_path, **settings),
        ):
            pass
    for settings in ({"require_keys": False}, {}):
        with InProcessBroker(tmp_path, **settings) as broker, Admin(broker.address) as admin:
            assert admin.whoami() == ""


def test_remote_metrics_do_not_open_the_other_listeners():
    remote = {"metrics_listen": "0.0.0.0:9555"}
    with pytest.raises(ConfigError, match="--metrics-allow-remote"):
        BrokerConfig(**remote, broker_key="broker.key")
    for name in ("metrics_allow_remote", "insecure"):
        assert BrokerConfig(**remote, **{name: True}).metrics_endpoint.is_wildcard
    with pytest.raises(ConfigError, match=r"^listen = "):
        BrokerConfig(**remote, metrics_allow_remote=True, listen="10.1.2.3:5555")


@pytest.mark.parametrize("has_key", [False, True])
def test_refused_producer_is_not_told_to_wait_longer(secured, monkeypatch, has_key):
    def refusal():
        with pytest.raises(RinglogError) as failed:
            producer.send("orders", b"x")
        return re.search("requires a key|may not describe", failed.value.cause) and failed.value

    # The result of a lookup is forgotten at once, as it is between rare sends.
    monkeypatch.setattr("ringlog.client.producer.topic_lookup.FRESH_MS", -1)
    key = secured.add_user("nobody") if has_key else ""
    with BatchProducer(secured.address, credentials=key, max_block_ms=0) as producer:
        assert ("acl allow" if has_key else "--credentials") in until(refusal).hint


def test_doctor_says_that_a_key_is_needed(secured, capsys):
    assert main(["doctor", "-b", secured.address, "--json"]) == 4
    assert "the broker requires a key" in capsys.readouterr().out


def test_changing_the_trusted_keys_keeps_the_mode_of_the_file(tmp_path):
    path, _ = create_keys(tmp_path)
    path.chmod(0o440)
    assert main(["keys", "trust", str(path), "--add", "plaintext"]) == 0
    assert path.stat().st_mode & 0o777 == 0o440
    assert "plaintext" in Credentials.load(path).broker_keys


def test_keys_allow_a_public_address_unless_they_are_not_required(tmp_path):
    settings = {"listen": "0.0.0.0:5555", "advertise": "broker:5555", "broker_key": "broker.key"}
    assert BrokerConfig(**settings).is_secured
    with pytest.raises(ConfigError, match="--insecure"):
        BrokerConfig(**settings, require_keys=False)
    with (
        pytest.raises(ConfigError, match="--add plaintext"),
        SecuredBroker(tmp_path, require_keys=False),
    ):
        pass
    with (
        pytest.raises(ConfigError, match="not a broker's key file"),
        SecuredBroker(tmp_path, broker_key=str(tmp_path / "keys" / "admin.key")),
    ):
        pass


BROKEN_FILES = {
    "empty": lambda _data: b"",
    "truncated": lambda data: data[:-20],
    "newer": lambda data: data.replace(b'"format": 1', b'"format": 2'),
    "long secret": lambda data: data.replace(b'"secret_key": "', b'"secret_key": "0'),
    "secret as a field": lambda data: data.replace(b'"secret_key": "', b'"').replace(
        b'",\n  "broker_keys"', b'": 1, "broker_keys"'
    ),
    "no brokers": lambda data: msgspec.json.encode(json.loads(data) | {"broker_keys": []}),
    "not UTF-8": lambda data: data.replace(b"admin", b"\xff"),
    "too long": lambda data: data + b" " * 20_000,
}


@pytest.mark.parametrize("damage", BROKEN_FILES.values(), ids=BROKEN_FILES)
def test_broken_key_file_is_named_but_not_quoted(tmp_path, damage):
    _, path = create_keys(tmp_path)
    secret = Credentials.load(path).secret_key
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(InvalidArgument, match=r"admin\.key") as refused:
        Admin(credentials=path)
    assert secret[:16] not in "".join(traceback.format_exception(refused.value))


def test_key_file_that_others_can_read_is_refused(tmp_path):
    _, path = create_keys(tmp_path)
    path.chmod(0o644)
    with pytest.raises(InvalidArgument, match="chmod 600"):
        Admin(credentials=path)


def test_no_secret_is_logged_printed_stored_or_in_a_repr(secured, run, tmp_path, caplog, capsys):
    caplog.set_level(logging.DEBUG)
    key = tmp_path / "billing.key"
    shown = [run("user", "add", "billing", "--out", key), run("user", "list"), run("doctor")]
    shown += [run("topic", "create", "x", key=key), run("topic", "list", key=key.read_text())]
    with BatchProducer(secured.address, credentials=key) as producer:
        shown += [repr(producer), repr(producer._client.config), repr(secured.config)]
    shown += [run("user", "remove", "billing"), run("topic", "list", key=key)]
    files = [Credentials.load(path) for path in (key, secured.admin_key, secured.broker_key)]
    for one in files:
        assert keys("show", one.path) == keys("show", "--json", one.path) == 0
    stored = (secured.keys.parent / "data" / "registry.json").read_text()
    text = f"{shown} {files} {capsys.readouterr()} {caplog.text} {secured.lines} {stored}"
    for one in files:
        assert one.public_key in text
        assert one.secret_key not in text
        assert dict(one.client_options(one.public_key))[zmq.CURVE_SECRETKEY].decode() not in text
