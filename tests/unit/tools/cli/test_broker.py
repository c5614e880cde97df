"""Tests for how `ringlog broker` builds its configuration from flags, environment and file."""

from pathlib import Path

import pytest

from ringlog.broker.config.broker import BrokerConfig
from ringlog.tools.cli import broker, main
from ringlog.tools.cli.exits import Exit


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[BrokerConfig]:
    """Replace the broker with a stub that records its configuration and exits with code 7."""
    found: list[BrokerConfig] = []

    def run(config: BrokerConfig) -> int:
        found.append(config)
        return 7

    monkeypatch.setattr(broker, "run", run)
    for name in ("RINGLOG_LISTEN", "RINGLOG_BOOTSTRAP_SERVERS", "RINGLOG_DATA_DIR"):
        monkeypatch.delenv(name, raising=False)
    return found


def test_no_options_give_the_default_config(started: list[BrokerConfig]) -> None:
    assert main(["broker"]) == 7
    assert started == [BrokerConfig()]


def test_flags_override_environment_and_environment_overrides_file(
    started: list[BrokerConfig], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = tmp_path / "broker.toml"
    path.write_text('listen = "127.0.0.1:1"\ndata_dir = "file"\nrack = "r"\n')
    monkeypatch.setenv("RINGLOG_DATA_DIR", "environment")
    monkeypatch.setenv("RINGLOG_LISTEN", "127.0.0.1:2")
    assert main(["broker", "--config", str(path), "--listen", "127.0.0.1:3"]) == 7
    (config,) = started
    assert (config.listen, config.data_dir, config.rack) == ("127.0.0.1:3", "environment", "r")


def test_public_listener_needs_insecure_and_wildcard_needs_advertise(
    started: list[BrokerConfig], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["broker", "--listen", "192.0.2.1:5555"]) == Exit.REFUSED
    assert "can be reached by other machines" in capsys.readouterr().err
    assert main(["broker", "--listen", "0.0.0.0:5555", "--insecure"]) == Exit.REFUSED
    assert "set advertise (--advertise HOST:5555)" in capsys.readouterr().err
    advertised = ("--insecure", "--advertise", "broker.example.org:5555")
    assert main(["broker", "--listen", "0.0.0.0:5555", *advertised]) == 7
    assert len(started) == 1


@pytest.mark.parametrize(
    ("text", "output"),
    [
        ("lisen = 'x'", "did you mean listen?"),
        ("max_topics = true", "max_topics = True is true or false; it must be an integer"),
        ("broken", "is not valid TOML"),
        ("rack = '\xff'", "is not UTF-8"),
    ],
)
def test_invalid_config_file_gives_a_one_line_error(
    started: list[BrokerConfig],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    text: str,
    output: str,
) -> None:
    path = tmp_path / "broker.toml"
    path.write_bytes(text.encode("latin-1"))
    assert main(["broker", "--config", str(path)]) == Exit.REFUSED
    err = capsys.readouterr().err
    assert output in err
    assert str(path) in err or "max_topics" in err
    assert err.count("\n") == 1
    assert started == []


def test_missing_config_file_is_a_usage_error(
    started: list[BrokerConfig], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["broker", "--config", "/nowhere"]) == Exit.USAGE
    assert "does not exist" in capsys.readouterr().err
    assert started == []


def test_cluster_example_in_the_help_works(
    started: list[BrokerConfig], capsys: pytest.CaptureFixture[str]
) -> None:
    main(["broker", "--help"])
    commands = [
        line.split()[1:] for line in capsys.readouterr().out.splitlines() if "    ringlog" in line
    ]
    assert len(commands) == 5
    for command in commands:
        assert main(command) == 7
    alone, *three, adopting = started
    assert alone == BrokerConfig(data_dir="./ringlog-data")
    assert [config.broker_id for config in three] == [1, 2, 3]
    assert {config.zookeeper for config in three} == {"127.0.0.1:2181"}
    ports = [config.listen_endpoint.port for config in three]
    ports += [config.peer_listen_endpoint.port for config in three]
    assert len(set(ports)) == 6
    assert [config.adopt for config in started] == [False] * 4 + [True]
    assert adopting.data_dir == alone.data_dir


def test_each_cluster_flag_sets_its_setting(started: list[BrokerConfig]) -> None:
    flags = {
        "--id": "7",
        "--zookeeper": "127.0.0.1:2181/a",
        "--peer-listen": "127.0.0.1:9",
        "--peer-advertise": "b7:9",
        "--rack": "r",
    }
    assert main(["broker", "--adopt", *(word for pair in flags.items() for word in pair)]) == 7
    assert started == [
        BrokerConfig(
            broker_id=7,
            zookeeper="127.0.0.1:2181/a",
            peer_listen="127.0.0.1:9",
            peer_advertise="b7:9",
            rack="r",
            adopt=True,
        )
    ]


def test_omitted_flags_do_not_override_the_environment(
    started: list[BrokerConfig], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RINGLOG_ZOOKEEPER", "127.0.0.1:2181")
    monkeypatch.setenv("RINGLOG_ADOPT", "true")
    monkeypatch.setenv("RINGLOG_BROKER_ID", "3")
    assert main(["broker"]) == 7
    assert started == [BrokerConfig(zookeeper="127.0.0.1:2181", adopt=True, broker_id=3)]


@pytest.mark.parametrize(
    ("flags", "output"),
    [
        (["--adopt"], "adopt is set but zookeeper is not"),
        (["--zookeeper", "zk1"], "zookeeper: 'zk1': server 'zk1' is not HOST:PORT"),
        (["--id", "-1"], "broker_id = -1 is outside the range 0 to"),
        (["--zookeeper", "127.0.0.1:1"], "broker_id is not"),
        (["--id", "1", "--zookeeper", "z:1", "--peer-listen", "10.0.0.1:1"], "can be reached"),
    ],
)
def test_invalid_cluster_flags_give_a_one_line_error(
    started: list[BrokerConfig],
    capsys: pytest.CaptureFixture[str],
    flags: list[str],
    output: str,
) -> None:
    assert main(["broker", *flags]) == Exit.REFUSED
    err = capsys.readouterr().err
    assert output in err
    assert err.count("\n") == 1
    assert started == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_file_saved_on_windows_is_read(started, tmp_path, encoding):
    path = tmp_path / "broker.toml"
    path.write_bytes('rack = "süd"\r\n'.encode(encoding))
    assert main(["broker", "--config", str(path)]) == 7
    assert started[0].rack == "süd"


def test_huge_config_file_is_refused(started, tmp_path, capsys):
    path = tmp_path / "broker.toml"
    path.write_text("#" * (1 << 20) + "\n")
    assert main(["broker", "--config", str(path)]) == Exit.REFUSED
    assert "larger than 1 MiB" in capsys.readouterr().err
    assert started == []


def test_tilde_is_expanded_unless_the_literal_directory_holds_data(
    started, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "anna"))
    literal = tmp_path / "~" / "data"
    literal.mkdir(parents=True)
    assert main(["broker", "--data-dir=~/data", "--ready-file=~/ready"]) == 7
    assert capsys.readouterr().err == ""
    (literal / "broker.json").touch()
    assert main(["broker", "--data-dir=~/data"]) == Exit.REFUSED
    assert "already holds data" in capsys.readouterr().err
    assert [config.data_dir for config in started] == [f"{tmp_path}/anna/data"]
    assert started[0].ready_file == f"{tmp_path}/anna/ready"
    assert main(["broker", "--data-dir=~no-such-user/data"]) == Exit.REFUSED
