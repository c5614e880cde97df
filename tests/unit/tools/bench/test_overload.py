"""`ringlog bench overload` against a real broker."""

import json

import pytest

from ringlog.tools.bench.jobs import overload
from ringlog.tools.cli import main


@pytest.mark.parametrize("flags", [[], ["--threads"]])
def test_it_counts_the_confirmed_sends_of_each_load(flags, monkeypatch, capsys):
    monkeypatch.setattr(overload, "CAPACITY", 1_000)
    monkeypatch.setattr(overload, "RATES", (10,))
    monkeypatch.setattr(overload, "SPIKE_RATE", 20)
    monkeypatch.setattr(overload, "TIMEOUT_S", overload.PATIENT_S)
    assert main(["bench", "overload", "--seconds", "1", "--producers", "2", "--json", *flags]) == 0
    rows = json.loads(capsys.readouterr().out)["overload"]["rows"]
    assert [row["percent"] for row in rows.values()] == [100] * 4
