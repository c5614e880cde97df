"""A data directory in memory, on a volume that is not mounted, or with a relative path."""

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.tools.cli import data_place, main
from ringlog.tools.cli.broker import load_config
from ringlog.tools.cli.data_place import check_data_place


def test_memory_is_refused_only_beyond_loopback(tmp_path, monkeypatch):
    monkeypatch.setattr(data_place.portable, "file_system_type", lambda _path: "tmpfs")
    place = {"data_dir": str(tmp_path / "data")}
    public = {"listen": "192.0.2.1:5555", "insecure": True, **place}
    with pytest.raises(ConfigError, match="is in memory"):
        check_data_place(BrokerConfig(**public))
    check_data_place(BrokerConfig(allow_data_in_memory=True, **public))
    check_data_place(BrokerConfig(**place))


def test_no_new_directory_is_made_where_a_mount_is_missing(tmp_path, monkeypatch):
    (volume := tmp_path / "the volume").mkdir()
    escaped = str(volume).replace(" ", r"\040")
    (fstab := tmp_path / "fstab").write_text(f"# a note\n/dev/sdb {escaped} xfs nofail 0 2\n")
    monkeypatch.setattr(data_place, "FSTAB", fstab)
    with pytest.raises(ConfigError, match="is not mounted"):
        check_data_place(BrokerConfig(data_dir=str(volume)))
    assert main(["broker", "--listen=127.0.0.1:0", f"--data-dir={volume / 'ringlog'}"]) == 3
    assert not any(volume.iterdir())
    check_data_place(BrokerConfig(data_dir=str(tmp_path / "elsewhere")))
    (volume / "ringlog/orders-0").mkdir(parents=True)
    check_data_place(BrokerConfig(data_dir=str(volume / "ringlog")))


def test_a_relative_path_counts_from_the_file_and_never_passes_over_data(tmp_path, monkeypatch):
    (tmp_path / "etc").mkdir()
    (settings := tmp_path / "etc/broker.toml").write_text("data_dir = 'data'")
    monkeypatch.chdir(tmp_path)
    assert load_config(settings, {}).data_dir == str(tmp_path / "etc/data")
    (tmp_path / "data/orders-0").mkdir(parents=True)
    with pytest.raises(ConfigError, match="already holds data"):
        load_config(settings, {})
    assert load_config(settings, {"data_dir": "data"}).data_dir == "data"
