"""A produced record is flushed before it is acknowledged, and survives a kill."""

import itertools
import shutil
from pathlib import Path

import pytest

from ringlog.storage.records.codec import encode_batch
from ringlog.tools.launch.broker_process import PROGRAM
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.software import needs
from tests.fixtures.system_calls import TracedBroker
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient, records_in

SEGMENT = f"{0:020d}.log"
WITHOUT_DIRECT_IO = (*PROGRAM[:-1], f"import os; del os.O_DIRECT; {PROGRAM[-1]}")


@needs("strace")
@pytest.mark.cluster
@pytest.mark.parametrize("program", [PROGRAM, WITHOUT_DIRECT_IO], ids=["direct", "buffered"])
def test_produce_response_is_sent_after_the_flush(tmp_path, program):
    numbers = itertools.count()

    def produce(size=0):
        text = f"record {next(numbers)}."
        client.produce("t", encode_batch([text.encode().ljust(size)]))
        files = broker.durable_files_with(text)
        assert files, f"{text!r} was acknowledged before it was durable"
        return files

    broker = TracedBroker(tmp_path, program, RINGLOG_JOURNAL_BYTES=str(256 << 10))
    with broker, WireClient(broker.address) as client:
        client.create_topic("t")
        assert produce() == {SEGMENT}
        assert broker.has_durable_name(broker.data / "t-0" / SEGMENT)
        for _ in range(64):  # so many small appends start the journal
            client.produce("t", encode_batch([b"small"]))
        for _ in range(5):
            until(lambda: produce() == {"journal"}, "a small append goes to the journal")
            assert produce(50_000) == {SEGMENT}


def test_acknowledged_record_survives_a_kill(tmp_path: Path) -> None:
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        client.create_topic("t")
        client.produce("t", encode_batch([b"message"], keys=[b"key"]))
        # Copy the files before the graceful stop, to get the state that a kill would leave.
        shutil.copytree(tmp_path / "data", tmp_path / "killed" / "data")
    with InProcessBroker(tmp_path / "killed") as broker, WireClient(broker.address) as client:
        (record,) = records_in(client.fetch("t", 0)[1])
        assert (record.offset, record.key, record.value) == (0, b"key", b"message")
