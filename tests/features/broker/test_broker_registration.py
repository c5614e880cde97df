"""A broker registers itself with an ephemeral znode.

The znode identifies its creator, so that a broker can distinguish its current znode from one left
by an earlier run.
"""

import json

import pytest

from ringlog.registry.zookeeper.znodes import FORMAT
from tests.fixtures.registries import Registries, crash
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import SHORT_SESSION_MS

pytestmark = pytest.mark.cluster


def test_registered_broker_has_an_ephemeral_znode(registries: Registries) -> None:
    registries.open(7)
    with registries.client() as client:
        data, stat = client.get("/ringlog/brokers/ids/7")
    assert stat.ephemeralOwner
    node = json.loads(data)
    assert node["endpoint"] == "127.0.0.1:5007"
    assert node["format"] == FORMAT
    assert node["boot_id"]
    assert node["directory_id"] == "directory-7"


def test_znode_is_removed_when_the_broker_stops_or_crashes(registries: Registries) -> None:
    left, _, died = (
        registries.open(1),
        registries.open(2),
        registries.open(3, settings=registries.settings(session_timeout_ms=SHORT_SESSION_MS)),
    )
    with registries.client() as client:
        left.close()
        assert "1" not in client.get_children("/ringlog/brokers/ids")
        crash(died)
        until(lambda: client.get_children("/ringlog/brokers/ids") == ["2"])
