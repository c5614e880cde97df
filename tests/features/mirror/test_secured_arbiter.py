"""Brokers and mirrors reach an arbiter with mutual TLS and a password."""

from contextlib import closing

import pytest

from ringlog.broker.config.arbiter import ArbiterSecurity
from ringlog.broker.config.broker import ConfigError
from ringlog.registry.errors import RegistryRefused
from ringlog.registry.zookeeper.arbiter import Arbiter
from ringlog.services.mirror.pairing import Options
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.run import Mirror
from ringlog.services.mirror.sites import MirrorRefused
from tests.cluster.test_zookeeper_process import make_pair
from tests.cluster.test_zookeeper_registry_tls import Certificates, server_with
from tests.fixtures.clients import make_topic
from tests.fixtures.mirror import Pair, mirror_between
from tests.fixtures.software import ZOOKEEPER, needs
from tests.fixtures.waiting import until


@pytest.fixture
def auth_file(tmp_path):
    path = tmp_path / "arbiter.auth"
    path.write_text("pair:an example\n")
    path.chmod(0o600)
    return path


@needs(*ZOOKEEPER, "openssl")
def test_failover_gets_ready_and_the_znodes_need_the_password(tmp_path, auth_file):
    make_pair(tmp_path, "authority")
    for name in ("server", "client"):
        make_pair(tmp_path, name, "authority")
    (tmp_path / "client.key").chmod(0o600)
    names = {"tls_ca": "authority.crt", "tls_certificate": "client.crt", "tls_key": "client.key"}
    files = {"auth_file": auth_file, **{key: tmp_path / name for key, name in names.items()}}
    settings = {f"arbiter_{key}": str(path) for key, path in files.items()}
    security = ArbiterSecurity.load(*settings.values(), insecure=False)
    with (
        server_with(Certificates(tmp_path), tmp_path / "zookeeper", "server") as server,
        Pair(tmp_path, **settings) as pair,
    ):
        make_topic(pair.first.address, "orders", 1)
        with pytest.raises(MirrorRefused, match="--arbiter-auth-file"):
            Mirror(pair.first.client, pair.second.client, Options(arbiter=server.address)).run()
        pair.second.client.arbiter = security
        with mirror_between(pair.first.client, pair.second.client, arbiter=server.address):
            until(lambda: (site := pair.second.record) and site.may_take_over)
        anonymous = security._replace(credentials=None).settings(server.address)
        with (
            closing(Arbiter(anonymous, pair.first.record.pair, timeout_ms=10_000)) as arbiter,
            pytest.raises(RegistryRefused),
        ):
            arbiter.read()
        for credentials in (None, ("pair", "another one")):
            pair.second.client.arbiter = security._replace(credentials=credentials)
            with pytest.raises(MirrorRefused, match="--arbiter-auth-file"):
                Promoter(None, pair.second.client, force=True).promote()
        assert pair.second.record.role == "standby"


def test_a_password_is_not_sent_in_clear_text(auth_file):
    security = ArbiterSecurity.load(str(auth_file), "", "", "", insecure=False)
    with pytest.raises(ConfigError, match="in clear text"):
        security.settings("zk1:2181")
    assert security._replace(insecure=True).settings("zk1:2181").credentials
