"""A produced record is flushed before it is acknowledged, and survives a kill."""

import shutil
from pathlib import Path

import pytest

from ringlog.storage.fs.local import RealFile
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.wire_client import WireClient, records_in


def test_produce_response_is_sent_after_the_flush(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed: list[str] = []
    sync = RealFile.sync

    def watched(file: RealFile) -> None:
        sync(file)
        flushed.append(file.name)

    monkeypatch.setattr(RealFile, "sync", watched)
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        client.create_topic("t")
        for number in range(20):
            flushed.clear()
            assert client.produce("t", encode_batch([b"message"])) == number
            assert f"t-0/{0:020d}.log" in flushed


def test_acknowledged_record_survives_a_kill(tmp_path: Path) -> None:
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        client.create_topic("t")
        client.produce("t", encode_batch([b"message"], keys=[b"key"]))
        # Copy the files before the graceful stop, to get the state that a kill would leave.
        shutil.copytree(tmp_path / "data", tmp_path / "killed" / "data")
    with InProcessBroker(tmp_path / "killed") as broker, WireClient(broker.address) as client:
        (record,) = records_in(client.fetch("t", 0)[1])
        assert (record.offset, record.key, record.value) == (0, b"key", b"message")
