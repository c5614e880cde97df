"""What a running broker writes to its audit log."""

import contextlib
import json
import socket

import pytest

from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.client import Admin, AuthenticationFailed, Credentials, NotAuthorized, TopicExists
from ringlog.storage.types import Quota
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as running:
        yield running


@pytest.fixture
def entries(caplog):
    def of(event):
        lines = [one.getMessage() for one in caplog.records if one.name == "ringlog.audit"]
        return [entry for entry in map(json.loads, lines) if entry["event"] == event]

    return of


@pytest.mark.parametrize("reason", ["did not use a key", "different broker key", "to no user"])
def test_failed_login_is_logged_with_its_reason(broker, entries, reason):
    trusted = Credentials.load(broker.admin_key).broker_keys
    credentials = {
        "did not use a key": "",
        "different broker key": Credentials.generate("eve", [Credentials.generate("x").public_key]),
        "to no user": Credentials.generate("eve", trusted),
    }[reason]

    def log_in():
        with (
            Admin(broker.address, credentials=credentials) as admin,
            pytest.raises(AuthenticationFailed),
        ):
            admin.whoami()
        return [one for one in entries("login_failed") if reason in one["reason"]]

    # A client without a key can disconnect before it has sent its greeting, like a port check.
    found = until(log_in)
    assert found[0]["listener"] == "client"
    assert found[0]["address"] in {"127.0.0.1", "unknown"}


def test_address_is_logged_for_a_client_without_a_key_but_a_port_check_is_not(broker, entries):
    endpoint = parse_endpoint(broker.address, listener=False)
    socket.create_connection(endpoint).close()
    with socket.create_connection(endpoint) as link:
        assert link.recv(1)
        with broker.admin() as admin:  # by its answer, the broker has seen the connection
            admin.whoami()
        link.sendall(b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0"))
        (entry,) = until(lambda: entries("login_failed"))
    assert (entry["address"], entry["reason"]) == ("127.0.0.1", "the client did not use a key")


def test_administrative_actions_are_logged_with_their_user_and_outcome(broker, entries):
    key = broker.add_user("ann", "create", topic="a*")
    with broker.admin(key) as ann, broker.admin() as admin:
        ann.create_topic("apples")
        ann.list_topics()
        with contextlib.suppress(TopicExists):
            admin.create_topic("apples")
        with pytest.raises(NotAuthorized):
            ann.delete_topic("apples")
        admin.alter_user("ann", quota=Quota(connections=7))
        admin.set_password("ann", "open sesame")
        admin.remove_user("ann")
    actions = entries("action")
    assert [(one["user"], one["action"], one["outcome"].split(":")[0]) for one in actions] == [
        ("admin", "alter_user", "ok"),
        ("admin", "alter_acls", "ok"),
        ("ann", "create_topic", "ok"),
        ("admin", "create_topic", "TOPIC_EXISTS"),
        ("ann", "delete_topic", "NOT_AUTHORIZED"),
        ("admin", "alter_user", "ok"),
        ("admin", "alter_user", "ok"),
        ("admin", "remove_user", "ok"),
    ]
    assert actions[1]["details"]["add"][0]["pattern"] == "a*"
    assert actions[5]["details"]["quota"]["connections"] == 7
    assert actions[6]["details"]["scram"] == ["SCRAM-SHA-256", "SCRAM-SHA-512"]
    assert [(one["user"], one["operation"]) for one in entries("denied")] == [("ann", "delete")]


def test_creating_a_dead_letter_topic_is_logged(broker, entries):
    with broker.admin() as admin:
        admin.create_topic("orders")
        admin.create_dead_letter_topic("orders", "billing")
    entry = entries("action")[-1]
    assert (entry["user"], entry["action"], entry["outcome"]) == ("admin", "prepare_group", "ok")
    assert (entry["details"]["topics"], entry["details"]["group_id"]) == (["orders"], "billing")
