"""What `cluster local --install` does with the package tools that a machine has.

The tools are scripts here. `tests/peers/test_trial_install.py` uses the real ones.
"""

import os
import shutil
from functools import partial

import pytest

from ringlog.tools.launch import downloads, zookeeper_install
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.zookeeper_install import install_missing
from ringlog.tools.launch.zookeeper_server import ZooKeeperFailed, find_class_path, find_java

EMPTY_JAR = r"PK\005\006" + r"\000" * 18
MAVEN = f'mkdir lib && echo "$JAVA_HOME" >java-home && printf "{EMPTY_JAR}" >lib/zookeeper-1.jar'
MICROMAMBA = 'mkdir -p "$4/bin" && echo "#!/bin/sh" >"$4/bin/java" && chmod +x "$4/bin/java"'


@pytest.fixture
def tool(tmp_path, monkeypatch):
    """Empty the PATH and the cache, and return a function that adds a program."""
    (tmp_path / "bin").mkdir()
    for name in ("mkdir", "chmod"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in ("JAVA_HOME", "ZOOKEEPER_HOME", "ZOOCFGDIR"):
        monkeypatch.delenv(name, raising=False)
    without_debian = partial(find_class_path, debian=tmp_path)
    monkeypatch.setattr(zookeeper_install, "find_class_path", without_debian)

    def add(name, script=""):
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)

    return add


def install():
    said = []
    install_missing(said.append)
    return "\n".join(said)


def test_next_tool_is_tried_and_later_runs_find_the_result(tool, tmp_path):
    tool("apt-get", "echo no mirror; exit 100")
    tool("micromamba", MICROMAMBA)
    tool("mvn", MAVEN)
    assert "no mirror" in install()
    cache = tmp_path / "cache/ringlog/servers"
    assert find_java() == str(cache / "java/bin/java")
    assert find_class_path(debian=tmp_path) == [str(cache / "zookeeper/lib/*")]
    assert (cache / "zookeeper/java-home").read_text() == f"{cache}/java\n"
    assert install() == ""
    shutil.rmtree(cache / "zookeeper")
    assert install() == f"installing ZooKeeper into {cache}/zookeeper with mvn"


def test_maven_on_a_downloaded_java_trusts_what_the_machine_trusts(tool, tmp_path, monkeypatch):
    (store := tmp_path / "cacerts").touch()
    monkeypatch.setattr(downloads, "SYSTEM_TRUST_STORES", (tmp_path / "missing", store))
    monkeypatch.setenv("MAVEN_OPTS", "-Xmx1g")
    tool("micromamba", MICROMAMBA)
    tool("mvn", f'{MAVEN}; echo "$MAVEN_OPTS" >{tmp_path}/options')
    install()
    assert (tmp_path / "options").read_text() == f"-Djavax.net.ssl.trustStore={store} -Xmx1g\n"


def test_without_tools_the_error_says_what_to_download(tool):
    with pytest.raises(ProcessFailed, match="Java: apt-get is not on PATH, and micro") as failure:
        install()
    for advice in ("JAVA_HOME", "apache-zookeeper-3.9.6-bin.tar.gz", "ZOOKEEPER_HOME"):
        assert advice in failure.value.hint


def test_failed_download_is_not_used(tool, tmp_path):
    tool("java")
    tool("mvn", f"{MAVEN}; exit 1")
    with pytest.raises(ProcessFailed, match="ZooKeeper: mvn exited with code 1") as failure:
        install()
    assert "JAVA_HOME" not in failure.value.hint
    with pytest.raises(ZooKeeperFailed) as missing:
        find_class_path(debian=tmp_path)
    assert "ringlog cluster local --install" in missing.value.hint


def test_truncated_jar_is_not_used(tool, tmp_path):
    tool("java")
    tool("mvn", f'{MAVEN}; echo PK >lib/cut.jar; echo "$*" >{tmp_path}/arguments')
    with pytest.raises(ProcessFailed, match=r"cut\.jar from Maven is truncated"):
        install()
    assert "--strict-checksums" in (tmp_path / "arguments").read_text()
    with pytest.raises(ZooKeeperFailed):
        find_class_path(debian=tmp_path)


@pytest.mark.parametrize("variable", ["JAVA_HOME", "ZOOKEEPER_HOME"])
def test_wrong_variable_is_reported_before_any_download(tool, tmp_path, monkeypatch, variable):
    tool("micromamba", MICROMAMBA)
    monkeypatch.setenv(variable, str(tmp_path))
    with pytest.raises(ZooKeeperFailed) as failure:
        install()
    assert variable in failure.value.hint
    assert not (tmp_path / "cache").exists()


def test_unusable_cache_is_reported(tool, monkeypatch):
    tool("micromamba", MICROMAMBA)
    monkeypatch.setenv("XDG_CACHE_HOME", os.devnull)
    with pytest.raises(ProcessFailed, match="cannot install Java into") as failure:
        install()
    assert "XDG_CACHE_HOME" in failure.value.hint
