"""The systemd units are valid, and the template's command line starts a cluster."""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.config.credentials import read_credentials
from ringlog.broker.config.sources import build_config
from ringlog.client import Admin
from ringlog.tools.launch.ports import HOST
from tests.fixtures.processes import environment, ringlog, running
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.repo.deploy.containers import DEPLOY

TEMPLATE = (DEPLOY / "ringlog@.service").read_text()


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
@pytest.mark.parametrize("unit", ["ringlog.service", "ringlog@3.service"])
def test_systemd_accepts_the_unit(unit, tmp_path):
    name = unit.replace("@3", "@")
    text = (DEPLOY / name).read_text().replace("/opt/ringlog/bin/ringlog", sys.executable)
    (tmp_path / name).write_text(text)
    words = ["systemd-analyze", "verify", "--man=no", tmp_path / unit]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "ringlog" not in done.stderr


def test_the_template_has_the_settings_of_the_single_unit():
    def settings(text):
        lines = re.findall(r"^\w+=.*", text, re.M)
        return [one for one in lines if not re.match("Description|ExecStart|StateDirectory=", one)]

    assert settings(TEMPLATE) == settings((DEPLOY / "ringlog.service").read_text())


@pytest.mark.cluster
def test_the_template_starts_a_healthy_cluster_on_one_host(tmp_path, zookeeper):
    (tmp_path / "broker.toml").write_text(
        f"brokers_per_host = 3\nbroker_id = 101\nzookeeper = '{zookeeper.hosts}'\n"
        f"listen = '{HOST}:0'\nready_file = '{tmp_path}/ready'\n"
        "disk_reserve_bytes = 0\nzookeeper_join_wait_ms = 100\n"
    )
    line = re.search(r"^ExecStart=\S+ (.*)", TEMPLATE, re.M)[1]
    line = re.sub("/etc/ringlog|/var/lib", str(tmp_path), line)
    state = re.search(r"^StateDirectory=(.*)", TEMPLATE, re.M)[1]
    with ExitStack() as stack:
        systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind(f"\0{tmp_path.name}-{zookeeper.hosts}"[:100])
        systemd.settimeout(WAIT_TIMEOUT_S)
        shell = environment(NOTIFY_SOCKET="@" + systemd.getsockname()[1:].decode())
        folders = [tmp_path / state.replace("%i", number) for number in "123"]
        for folder in folders:
            folder.mkdir(mode=0o700, parents=True)
            arguments = shlex.split(line.replace("%i", folder.name))
            stack.enter_context(running(*arguments, shell=shell))
        assert all(b"READY=1" in systemd.recv(4096) for _ in folders)
        assert all((folder / "broker.json").exists() for folder in folders)
        ready = tmp_path / "ready.1"
        with Admin(until(lambda: ready.exists() and ready.read_text().strip())) as admin:
            until(lambda: len(admin.cluster_status().brokers) == 3)
            admin.create_topic("orders", 3, 3)
            until(lambda: not admin.cluster_status().problems)
            assert [one.broker_id for one in admin.cluster_status().brokers] == [101, 102, 103]
        refused = ringlog("cluster", "plan", "spread", "-b", ready.read_text().strip())
        assert b"three replicas need three hosts" in refused.stderr


def unit_arguments(root, settings, unit="ringlog.service"):
    """Write `broker.toml`, and return the unit's arguments with their paths under `root`."""
    common = f"listen = '{HOST}:0'\nready_file = '{root}/ready'\ndisk_reserve_bytes = 0\n"
    (root / "broker.toml").write_text(common + settings)
    line = re.search(r"^ExecStart=\S+ (.*)", (DEPLOY / unit).read_text(), re.M)[1]
    return shlex.split(re.sub("/etc/ringlog|/var/lib", str(root), line).replace("%i", "1"))


@pytest.mark.parametrize("folder", ["volume", None])
def test_the_unit_uses_data_dir_or_else_its_state_directory(folder, tmp_path):
    settings = f"data_dir = '{tmp_path / folder}'" if folder else ""
    with running(*unit_arguments(tmp_path, settings)):
        until((tmp_path / "ready").exists)
    assert [one.parent.name for one in tmp_path.glob("*/broker.json")] == [folder or "ringlog"]


@pytest.mark.parametrize(
    ("unit", "old"),
    [
        ("ringlog.service", "ringlog"),
        ("ringlog@.service", "ringlog-brokers/1"),
        ("ringlog@.service", "volume"),
    ],
)
def test_a_unit_does_not_start_empty_beside_its_old_data(unit, old, tmp_path):
    (tmp_path / old).mkdir(parents=True)
    (tmp_path / old / "broker.json").touch()
    settings = f"data_dir = '{tmp_path}/volume'\nbroker_id = 1\nzookeeper = '{HOST}:1'"
    refused = ringlog(*unit_arguments(tmp_path, settings, unit))
    assert refused.returncode != 0
    assert f"{tmp_path / old} holds a broker's data" in refused.stderr.decode()


def test_a_flag_that_overrides_the_files_data_dir_gets_a_warning():
    warnings = []
    for flag in ("/a/", "/b"):
        flags = {"data_dir": flag}
        config = build_config(
            toml="data_dir = '/a'", environment={}, flags=flags, warn=warnings.append
        )
        assert config.data_dir == flag
    (warning,) = warnings
    assert "using /b, not /a" in warning


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_is_not_told_to_take_the_services_password_file(tmp_path):
    secret = tmp_path / "zookeeper.auth"
    secret.touch(0o600)
    os.chown(secret, 12345, -1)
    with pytest.raises(ConfigError) as refusal:
        read_credentials(str(secret))
    assert "runuser" in refusal.value.hint
