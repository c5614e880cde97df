"""For bad input, `ringlog` prints one line with the cause and a hint, and sets the exit code."""

import re
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.fixtures.paths import ROOT
from tests.fixtures.processes import CliBroker, Result, command, environment, ringlog
from tests.fixtures.waiting import WAIT_TIMEOUT_S


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliBroker]:
    with CliBroker(tmp_path_factory.mktemp("broker")) as running:
        yield running


def assert_rejected(result: Result, code: int, *texts: str) -> str:
    """Assert that the command printed only a one-line error with `texts`, and return the line."""
    line = result.stderr.decode()
    assert (result.returncode, result.stdout) == (code, b""), line
    assert line.count("\n") == 1, line
    assert line.startswith("ringlog"), line
    for text in texts:
        assert text in line
    return line


@pytest.mark.parametrize(
    ("redirection", "arguments", "text"),
    [
        (">&-", "topic list", "standard output is closed; redirect it to a file"),
        (">&-", "broker", "standard output is closed; redirect it to a file"),
        ("<&-", "produce t", "standard input is closed; use --file"),
    ],
)
def test_closed_standard_stream_is_reported(
    broker: CliBroker, redirection: str, arguments: str, text: str
) -> None:
    words = command(*arguments.split())
    if arguments != "broker":
        words += ["-b", broker.address]
    done = subprocess.run(
        ["sh", "-c", f'exec "$@" {redirection}', "sh", *words],
        capture_output=True,
        env=environment(),
        cwd=ROOT,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert_rejected(done, 2, text)


@contextmanager
def silent_addresses() -> Iterator[tuple[str, str]]:
    """Yield two loopback addresses: one refuses connections, and the other never responds."""
    with socket.socket() as closed, socket.socket() as mute:
        closed.bind(("127.0.0.1", 0))
        mute.bind(("127.0.0.1", 0))
        mute.listen()
        yield (
            f"127.0.0.1:{closed.getsockname()[1]}",
            f"127.0.0.1:{mute.getsockname()[1]}",
        )


COMMANDS = (
    ("topic", "list"),
    ("produce", "orders"),
    ("consume", "orders", "--until-end"),
)


def test_connection_error_lists_each_address_and_its_failure() -> None:
    # Each command retries for several seconds, so run them in parallel.
    with ThreadPoolExecutor() as pool, silent_addresses() as (closed, mute):
        servers = f"{closed},{mute},no-such-host.invalid:1"
        runs = [pool.submit(ringlog, *args, "-b", servers, stdin=b"x\n") for args in COMMANDS]
        shell = environment(RINGLOG_BOOTSTRAP_SERVERS=closed)
        named_by_shell = pool.submit(ringlog, "topic", "list", shell=shell)
        for run in runs:
            line = assert_rejected(run.result(), 4, f"{closed}: connection refused", f"{mute}: ")
            assert re.search(r"no-such-host\.invalid:1: \S", line)
        assert_rejected(named_by_shell.result(), 4, f"{closed}: connection refused")


@pytest.mark.parametrize("address", ["nowhere", "host:port", "tcp://127.0.0.1:1", ":1", ""])
def test_malformed_address_is_a_usage_error(address: str) -> None:
    assert_rejected(ringlog("topic", "list", "-b", address), 2)


@pytest.mark.parametrize(
    "typed",
    [
        ("topic", "describe", "missing"),
        ("topic", "delete", "missing"),
        ("topic", "alter", "missing", "--config", "retention.ms=1"),
        ("topic", "add-partitions", "missing", "3"),
        ("topic", "delete-records", "missing", "--partition", "0", "--before-offset", "1"),
        ("produce", "missing"),
        ("consume", "missing", "--until-end"),
        ("consume", "missing", "--partition", "0", "--until-end"),
    ],
    ids=" ".join,
)
def test_unknown_topic_is_not_auto_created(broker: CliBroker, typed: tuple[str, ...]) -> None:
    line = assert_rejected(broker.run(*typed, stdin=b"x\n"), 3, "missing")
    assert f"ringlog topic create -b {broker.address} missing" in line
    assert broker.output_of("topic", "list") == b""


@pytest.mark.parametrize("name", ["a b", "..", "é", "x" * 250, "a/b", "$(x)", "a\x1b[31m"])
def test_invalid_topic_name_is_rejected_and_escaped(broker: CliBroker, name: str) -> None:
    line = assert_rejected(broker.run("topic", "create", name), 3, "topic name")
    assert "\x1b" not in line


def test_existing_topic_unknown_setting_and_invalid_numbers_are_rejected(
    broker: CliBroker,
) -> None:
    broker.output_of("topic", "create", "taken")
    try:
        assert_rejected(broker.run("topic", "create", "taken"), 3, "taken")
        wrong = ("--config", "retention.msec=1")
        assert_rejected(broker.run("topic", "create", "other", *wrong), 3, "retention.ms")
        assert_rejected(
            broker.run("topic", "create", "other", "--partitions", "0"), 2, "partitions is 0"
        )
        assert_rejected(broker.run("topic", "create", "other", "--replication-factor", "3"), 3, "3")
        assert_rejected(broker.run("topic", "add-partitions", "taken", "1"), 3, "1")
        partition = ("--partition", "5")
        assert_rejected(
            broker.run("produce", "taken", *partition, stdin=b"x\n"), 3, "no partition 5"
        )
        assert_rejected(broker.run("consume", "taken", *partition, "--until-end"), 3, "5")
        assert broker.output_of("topic", "list") == b"taken\n"
    finally:
        broker.output_of("topic", "delete", "taken")


def test_oversized_record_is_reported_and_earlier_records_are_stored(
    broker: CliBroker,
) -> None:
    limit = ("--config", "max.message.bytes=2000")
    broker.output_of("topic", "create", "limited", *limit)
    try:
        good = b"".join(b"%04d" % i + b"x" * 100 + b"\n" for i in range(100))
        result = broker.run("produce", "limited", stdin=good + b"y" * 5000 + b"\nafter\n")
        line = assert_rejected(result, 3, "2000")
        assert "the first 100 records are stored; resume at record 101" in line
        assert broker.everything_in("limited") == good
        huge = broker.run("produce", "limited", stdin=b"z" * (11 << 20))
        assert_rejected(huge, 3, "max.message.bytes", "the limit is 2000")
    finally:
        broker.output_of("topic", "delete", "limited")


@pytest.mark.parametrize(
    ("options", "settings", "text"),
    [
        ((), {"RINGLOG_MAX_TOPICS": "many"}, "'many' is not an integer"),
        (("--listen", "192.0.2.1:5555"), {}, "--insecure"),
        (("--listen", "0.0.0.0:0", "--insecure"), {}, "--advertise"),
        (("--listen", "127.0.0.1"), {}, "127.0.0.1"),
    ],
)
def test_invalid_broker_config_is_rejected_without_creating_data(
    tmp_path: Path, options: tuple[str, ...], settings: dict[str, str], text: str
) -> None:
    data = tmp_path / "data"
    shell = environment(**settings)
    assert_rejected(ringlog("broker", "--data-dir", data, *options, shell=shell), 3, text)
    assert not data.exists()


def test_unknown_config_key_is_rejected_with_suggestion(tmp_path: Path) -> None:
    path = tmp_path / "broker.toml"
    path.write_text("disk_reserve_byte = 1\n")
    result = ringlog("broker", "--config", path, "--data-dir", tmp_path / "data")
    assert_rejected(result, 3, f"disk_reserve_byte in {path}", "did you mean disk_reserve_bytes?")


def test_locked_data_directory_error_names_the_owning_process(broker: CliBroker) -> None:
    result = ringlog("broker", "--listen", "127.0.0.1:0", "--data-dir", broker.data)
    assert_rejected(result, 1, f"in use by process {broker.pid}")
    assert broker.output_of("topic", "list") == b""


def test_address_in_use_error_names_the_address(broker: CliBroker, tmp_path: Path) -> None:
    result = ringlog("broker", "--listen", broker.address, "--data-dir", tmp_path / "other")
    assert result.returncode == 1
    line = result.stderr.decode().splitlines()[-1]
    assert broker.address in line
    assert "in use" in line


def test_directory_with_foreign_files_is_rejected_and_untouched(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("years of work")
    result = ringlog("broker", "--listen", "127.0.0.1:0", "--data-dir", tmp_path)
    assert_rejected(result, 1, "thesis.txt")
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.txt"]
