"""`ringlog doctor` against real brokers."""

import json
import socket
from pathlib import Path

from ringlog.storage.fs.local import RealDirectory
from tests.fixtures.processes import CliBroker, Result, ringlog


def rows_of(result: Result) -> dict[tuple[str, str], dict[str, str]]:
    return {(row["where"], row["what"]): row for row in json.loads(result.stdout)}


def test_healthy_broker_passes_all_checks(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker:
        examined = broker.run("doctor", "--json")
        assert examined.returncode == 0, examined.stdout
        rows = rows_of(examined)
        assert examined.stderr == b""
        assert {what for _where, what in rows} == {
            *("dial", "advertised", "version", "clock", "space", "files", "flush", "partitions"),
            *(["inodes"] if RealDirectory(str(tmp_path)).inodes() else []),
        }
        assert str(broker.data) in rows[broker.address, "space"]["text"]
        broker.output_of("topic", "create", "weak", "--config", "flush.policy=os")
        examined = broker.run("doctor", "--json")
        assert examined.returncode == 0
        flush = rows_of(examined)[broker.address, "flush"]
        assert flush["level"] == "note"
        assert "weak" in flush["text"]


def test_unreachable_advertised_address_is_reported(tmp_path: Path) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        wrong = f"127.0.0.1:{closed.getsockname()[1]}"
        with CliBroker(tmp_path, "--advertise", wrong) as broker:
            examined = broker.run("doctor", "--json")
    assert examined.returncode == 1, examined.stdout
    row = rows_of(examined)[wrong, "advertised"]
    assert row["level"] == "WRONG"
    assert "connection refused; start the broker, or set advertise" in row["text"]


def test_free_space_below_reserve_is_reported(tmp_path: Path) -> None:
    with CliBroker(tmp_path, RINGLOG_DISK_RESERVE_BYTES=str(1 << 40)) as broker:
        address = broker.address
        examined = broker.run("doctor", "--json")
    assert examined.returncode == 1, examined.stdout
    assert rows_of(examined)[address, "space"]["level"] == "WRONG"


def test_unreachable_broker_exits_4() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        examined = ringlog("doctor", "--json", "-b", address)
    assert examined.returncode == 4
    assert rows_of(examined)[address, "dial"]["text"] == "connection refused"
