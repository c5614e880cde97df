"""The benchmark of tiered storage, which also reads a history through the S3 protocol."""

import json

import pytest

from ringlog.tools.cli import main


@pytest.mark.long
def test_every_table_has_its_figures(tmp_path, capfd):
    sizes = ["--records", "3000", "--runs", "1", "--megabytes", "1"]
    assert main(["bench", "tiering", *sizes, "--data-dir", str(tmp_path), "--json"]) == 0
    found = json.loads(capfd.readouterr().out)
    for name, count in {"replay": 4, "ingest": 1, "memory": 2}.items():
        assert sum(row["rate"] > 0 for row in found[name]["rows"].values()) == count


@pytest.mark.long
def test_a_young_and_an_old_history_are_compared(tmp_path, capfd):
    sizes = ["--gigabytes", "30", "--partitions", "2", "--runs", "1", "--records", "20"]
    assert main(["bench", "history", *sizes, "--data-dir", str(tmp_path), "--json"]) == 0
    assert all(json.loads(capfd.readouterr().out)["age"]["rows"]["Old / young"].values())
