"""What `doctor` says about ZooKeeper, and `cluster zookeeper-password`, with a real server.

`tests/peers/test_zookeeper_ensemble.py` runs both against three servers with TLS.
"""

import json
import socket
import threading

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import make_acl, make_digest_acl

from ringlog.broker.config.endpoint import Endpoint
from ringlog.tools.cli import main
from ringlog.tools.cli.zookeeper import server_checks
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import zookeeper_client


def doctor_rows(folder, hosts, capsys):
    def passes():
        capsys.readouterr()
        return main(["doctor", "--json", "-b", cluster.bootstrap_servers]) == 0

    with LocalCluster(folder, hosts, brokers=1) as cluster:
        until(passes)
    rows = [row for row in json.loads(capsys.readouterr().out) if row["what"] == "zookeeper"]
    return {row["where"]: f"{row['level']}: {row['text']}" for row in rows}


def test_doctor_notes_a_single_server(tmp_path, zookeeper, capsys):
    rows = doctor_rows(tmp_path, zookeeper.hosts, capsys)
    assert rows[zookeeper.hosts].startswith("note: the brokers use a single ZooKeeper server")
    assert rows[zookeeper.server.address] == "ok: the server answers, as standalone"


def test_doctor_notes_servers_that_do_not_answer(tmp_path, zookeeper, capsys):
    down = [f"{HOST}:{free_port()}" for _ in range(2)]
    hosts = ",".join([*down, zookeeper.hosts])
    rows = doctor_rows(tmp_path, hosts, capsys)
    for address in down:
        assert rows[address].startswith("note: the server does not answer: connection refused")
    assert "runs standalone" in rows[hosts]


def test_frozen_server_does_not_count_as_answering(monkeypatch):
    monkeypatch.setattr(server_checks, "TIMEOUT_S", 0.1)
    with socket.create_server((HOST, 0)) as frozen:
        answer = server_checks.ask(Endpoint(*frozen.getsockname()))
    assert answer.trouble == "does not answer: timed out"


def test_proxy_without_a_server_does_not_count_as_answering():
    def hang_up():
        for _ in ("plain", "TLS"):
            proxy.accept()[0].close()

    with socket.create_server((HOST, 0)) as proxy:
        threading.Thread(target=hang_up, daemon=True).start()
        answer = server_checks.ask(Endpoint(*proxy.getsockname()))
    assert answer.trouble == "closes the connection without an answer"


@pytest.fixture
def change_password(tmp_path, zookeeper, monkeypatch, capsys):
    def change(old, new):
        for name, password in (("old", old), ("new", new)):
            (tmp_path / name).touch(0o600)
            (tmp_path / name).write_text(f"ringlog:{password}\n")
        monkeypatch.setenv("RINGLOG_ZOOKEEPER", zookeeper.hosts)
        monkeypatch.setenv("RINGLOG_BROKER_ID", "1")
        monkeypatch.setenv("RINGLOG_ZOOKEEPER_AUTH_FILE", str(tmp_path / "old"))
        code = main(["cluster", "zookeeper-password", str(tmp_path / "new")])
        return code, "".join(capsys.readouterr())

    return change


def session(zookeeper, password):
    return zookeeper_client(zookeeper.hosts, auth_data=[("digest", f"ringlog:{password}")])


def test_password_change_resumes_and_keeps_other_rights(zookeeper, change_password):
    assert "has no znode" in change_password("one", "two")[1]
    old, new = (make_digest_acl("ringlog", password, all=True) for password in ("one", "two"))
    monitor = make_acl("ip", "192.0.2.1", read=True)
    with session(zookeeper, "one") as client:
        client.create("/ringlog", acl=[old])
        client.create("/ringlog/topics", acl=[old, monitor])
        client.create("/ringlog/topics/orders", acl=[old])
        client.set_acls("/ringlog", [new])  # as an interrupted run leaves it
    for old_password in ("wrong", "two"):
        code, text = change_password(old_password, "two")
        assert code != 0
        assert "denied" in text
    code, text = change_password("one", "two")
    assert code == 0
    assert "3 znodes" in text
    with session(zookeeper, "two") as client:
        assert client.get_acls("/ringlog/topics")[0] == [new, monitor]
        assert client.get_acls("/ringlog/topics/orders")[0] == [new]
        client.create("/ringlog/foreign", acl=[make_acl("world", "anyone", read=True)])
    with session(zookeeper, "one") as client, pytest.raises(NoAuthError):
        client.get("/ringlog/topics/orders")
    code, text = change_password("two", "three")
    assert code != 0
    assert "/ringlog/foreign has neither the old nor the new password" in text
