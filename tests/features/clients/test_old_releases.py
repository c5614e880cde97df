"""A client and a broker refuse each other in the handshake if one is older than the oldest peer."""

import pytest

from ringlog.client import Admin, UnsupportedVersion
from tests.fixtures.broker import InProcessBroker

VERSIONS = {
    "client": "ringlog.client.network.engine.__version__",
    "broker": "ringlog.broker.handlers.broker.__version__",
}


@pytest.mark.parametrize("peer", VERSIONS)
def test_only_a_release_before_the_oldest_peer_is_refused(peer, tmp_path, monkeypatch):
    def list_topics(version):
        monkeypatch.setattr(VERSIONS[peer], version)
        with Admin(broker.address) as admin:
            return admin.list_topics()

    with InProcessBroker(tmp_path) as broker:
        for version in ("0.2.0.dev0", "0.10.0"):
            with pytest.raises(UnsupportedVersion, match=f"{version}.*upgrade the {peer}"):
                list_topics(version)
        for version in ("0.11.0", "0.100.0", "1.0.0"):
            assert list_topics(version) == []
