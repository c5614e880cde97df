"""Tests of finding Java and the ZooKeeper jars, and of the generated zoo.cfg."""

from pathlib import Path

import pytest

from ringlog.tools.launch.zookeeper_server import (
    Settings,
    Tls,
    ZooKeeperFailed,
    config_text,
    find_class_path,
    find_java,
)


def make_file(path: Path, mode: int = 0o644) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    path.chmod(mode)
    return path


def values(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.splitlines())


def test_java_home_takes_precedence_over_path(tmp_path: Path) -> None:
    on_path = make_file(tmp_path / "bin/java", 0o755)
    at_home = make_file(tmp_path / "home/bin/java", 0o755)
    path = {"PATH": str(on_path.parent)}
    assert find_java(path) == str(on_path)
    assert find_java({**path, "JAVA_HOME": str(tmp_path / "home")}) == str(at_home)


@pytest.mark.parametrize("variable", ["PATH", "JAVA_HOME"])
def test_missing_java_hint_names_the_packages(tmp_path: Path, variable: str) -> None:
    with pytest.raises(ZooKeeperFailed, match="no java in") as failure:
        find_java({"PATH": "", "XDG_CACHE_HOME": str(tmp_path), variable: str(tmp_path)})
    assert "sudo apt-get install" in failure.value.hint
    assert "default-jre-headless libzookeeper-java" in failure.value.hint
    assert "ringlog cluster local --install" in failure.value.hint


def test_debian_class_path_includes_tls_and_logging_jars(tmp_path: Path) -> None:
    jar = make_file(tmp_path / "zookeeper.jar")
    log = make_file(tmp_path / "slf4j-simple.jar")
    codec = make_file(tmp_path / "netty-codec.jar")
    assert find_class_path({}, tmp_path) == [str(jar), str(codec), str(log)]


def test_missing_jars_hint_names_the_package_and_the_variable(tmp_path: Path) -> None:
    with pytest.raises(ZooKeeperFailed, match="ZooKeeper is not installed") as failure:
        find_class_path({"XDG_CACHE_HOME": str(tmp_path)}, tmp_path)
    assert "libzookeeper-java" in failure.value.hint
    assert "ZOOKEEPER_HOME" in failure.value.hint


@pytest.mark.parametrize("where", ["zookeeper-3.4.14.jar", "lib/zookeeper-3.9.3.jar"])
def test_class_path_uses_zookeeper_home(tmp_path: Path, where: str) -> None:
    make_file(tmp_path / where)
    found = find_class_path({"ZOOKEEPER_HOME": str(tmp_path)}, Path("/nonexistent"))
    assert found == [str(tmp_path / "*"), str(tmp_path / "lib/*")]


def test_zoocfgdir_overrides_the_logging_config_of_a_release(tmp_path: Path) -> None:
    make_file(tmp_path / "lib/zookeeper-3.9.3.jar")
    make_file(tmp_path / "conf/logback.xml")
    home = {"ZOOKEEPER_HOME": str(tmp_path)}
    assert find_class_path(home)[0] == str(tmp_path / "conf")
    assert find_class_path({**home, "ZOOCFGDIR": "/etc/mine"})[0] == "/etc/mine"
    assert str(tmp_path / "conf") not in find_class_path({**home, "ZOOCFGDIR": "/etc/mine"})


def test_zookeeper_home_without_jars_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ZooKeeperFailed, match="no zookeeper") as failure:
        find_class_path({"ZOOKEEPER_HOME": str(tmp_path)})
    assert "ZOOKEEPER_HOME" in failure.value.hint


def test_config_binds_one_address_and_opens_no_other_port() -> None:
    found = values(config_text(Path("/data"), "127.0.0.1", 2181, Settings()))
    assert found["clientPortAddress"] == "127.0.0.1"
    assert found["clientPort"] == "2181"
    assert found["admin.enableServer"] == "false"
    assert "maxSessionTimeout" not in found


def test_tls_config_has_no_plaintext_port() -> None:
    tls = Tls(Path("/key.pem"), Path("/ca.pem"), Path("/client.pem"))
    found = values(config_text(Path("/data"), "127.0.0.1", 2281, Settings(tls=tls)))
    assert "clientPort" not in found
    assert found["secureClientPort"] == "2281"
    assert found["ssl.clientAuth"] == "need"
    assert found["ssl.trustStore.location"] == "/ca.pem"
