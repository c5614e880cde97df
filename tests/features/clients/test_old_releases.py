"""A client and a broker refuse each other in the handshake if one is too old."""

import pytest

from ringlog.client import Admin, UnsupportedVersion
from tests.fixtures.broker import InProcessBroker

VERSIONS = {
    "client": "ringlog.client.network.engine.__version__",
    "broker": "ringlog.broker.handlers.broker.__version__",
}


@pytest.mark.parametrize(
    ("peer", "refused", "oldest"), [("client", "0.10.0", "0.11.0"), ("broker", "0.13.0", "0.14.0")]
)
def test_only_a_release_before_the_oldest_peer_is_refused(
    peer, refused, oldest, tmp_path, monkeypatch
):
    def list_topics(version):
        monkeypatch.setattr(VERSIONS[peer], version)
        with Admin(broker.address) as admin:
            return admin.list_topics()

    with InProcessBroker(tmp_path) as broker:
        for version in ("0.2.0.dev0", refused):
            with pytest.raises(UnsupportedVersion, match=f"{version}.*upgrade the {peer}"):
                list_topics(version)
        for version in (oldest, "0.100.0", "1.0.0"):
            assert list_topics(version) == []
