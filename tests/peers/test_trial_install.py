"""Java and ZooKeeper from each real package tool can run a server."""

import shutil
from functools import partial

import pytest

from ringlog.tools.launch import downloads, zookeeper_install, zookeeper_server
from ringlog.tools.launch.ports import free_port
from tests.fixtures.zookeeper import zookeeper_client

pytestmark = pytest.mark.peers


@pytest.mark.parametrize("hidden", [{"mvn", "micromamba"}, {"apt-get"}], ids=["apt", "others"])
def test_installed_server_stores_a_znode(hidden, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    for name in ("JAVA_HOME", "ZOOKEEPER_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(
        downloads, "find", lambda name: None if name in hidden else shutil.which(name)
    )
    empty = {"PATH": "", "XDG_CACHE_HOME": str(tmp_path)}
    java = partial(zookeeper_server.find_java, empty)
    class_path = partial(zookeeper_server.find_class_path, empty, tmp_path)
    for module in (zookeeper_install, zookeeper_server):
        monkeypatch.setattr(module, "find_java", java)
        monkeypatch.setattr(module, "find_class_path", class_path)
    said = []
    zookeeper_install.install_missing(said.append)
    assert len(said) == 2, said
    server = zookeeper_server.ZooKeeperServer(tmp_path / "server", port=free_port())
    server.start()
    try:
        with zookeeper_client(server.address) as client:
            client.create("/trial", b"data")
            assert client.get("/trial")[0] == b"data"
    finally:
        server.kill()
