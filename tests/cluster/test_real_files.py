"""Real files pass unchanged through `ringlog produce` and `ringlog consume`."""

import json
import random
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tests.cluster.log_files import FOLDER, real_files
from tests.fixtures.processes import CliBroker, ringlog


def expected_output(content: bytes) -> bytes:
    """Return the expected output of `consume`: the content, with a final newline if it had none."""
    return content if content.endswith(b"\n") or not content else content + b"\n"


def test_sample_files_exist() -> None:
    assert real_files(), f"no *.log in {FOLDER}"
    assert sum(path.stat().st_size for path in real_files()) > 100_000


@pytest.mark.parametrize("compression", [pytest.param("none", marks=pytest.mark.long), "lz4"])
def test_files_round_trip_before_and_after_kill_9(
    broker_process: CliBroker, compression: str
) -> None:
    files = {f"file-{number}": path for number, path in enumerate(real_files())}
    for topic, path in files.items():
        broker_process.output_of("topic", "create", topic)
        broker_process.output_of(
            "produce", topic, path, "--format=bytes", "--compression", compression
        )
        assert broker_process.everything_in(topic) == expected_output(path.read_bytes())
    broker_process.kill()
    broker_process.start()
    for topic, path in files.items():
        assert broker_process.everything_in(topic) == expected_output(path.read_bytes())
    broker_process.stop()
    dumped = ringlog("log", "dump", broker_process.data, "--json")
    codecs = {json.loads(line)["codec"] for line in dumped.stdout.splitlines()}
    # A batch is sent uncompressed if compression does not shrink it, as can happen to a small one.
    assert compression in codecs <= {"none", compression}
    assert ringlog("log", "verify", broker_process.data).returncode == 0


def binary_content() -> bytes:
    """Return data with every byte value, empty lines, two 3 MiB lines and no final newline."""
    rng = random.Random(2)
    table = bytes(value for value in range(256) if value != 10)
    run = rng.randbytes(3 << 20).translate(bytes.maketrans(b"\n", b"\0"))
    return b"".join(
        [
            bytes(range(256)),
            b"\n\n\n\r\n\0\n",
            run,
            b"\n",
            *(rng.randbytes(rng.randrange(2000)) for _ in range(1000)),
            b"\n",
            table * ((3 << 20) // len(table)),
        ]
    )


@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_binary_file_round_trips(
    broker_process: CliBroker, tmp_path: Path, compression: str
) -> None:
    content = binary_content()
    path = tmp_path / "binary"
    path.write_bytes(content)
    broker_process.output_of("topic", "create", "binary")
    broker_process.output_of(
        "produce", "binary", path, "--format=bytes", "--compression", compression
    )
    assert broker_process.everything_in("binary") == content + b"\n"
    broker_process.kill()
    broker_process.start()
    assert broker_process.everything_in("binary") == content + b"\n"


def keyed_lines() -> list[bytes]:
    """Return the lines of all sample files, each prefixed with one of 97 keys."""
    lines = [line for path in real_files() for line in path.read_bytes().split(b"\n")]
    return [b"key %d:%b" % (number * 31 % 97, line) for number, line in enumerate(lines)]


def by_key(lines: list[bytes]) -> dict[bytes, list[bytes]]:
    found: dict[bytes, list[bytes]] = defaultdict(list)
    for line in lines:
        found[line.partition(b":")[0]].append(line)
    return found


def test_keyed_lines_keep_per_key_order_across_16_partitions(
    broker_process: CliBroker,
) -> None:
    lines = keyed_lines()
    content = b"".join(line + b"\n" for line in lines)
    broker_process.output_of("topic", "create", "keyed", "--partitions", "16")
    broker_process.output_of(
        "produce", "keyed", "--format=bytes", "--key-separator=:", stdin=content
    )
    for _ in range(2):
        found = broker_process.everything_in("keyed", "--print-key", "--key-separator", ":")
        came = found.removesuffix(b"\n").split(b"\n")
        assert Counter(came) == Counter(lines)
        assert by_key(came) == by_key(lines)
        broker_process.kill()
        broker_process.start()
    used: set[bytes] = set()
    for partition in range(16):
        option = ("--partition", str(partition), "--print-key", "--key-separator", ":")
        found = broker_process.everything_in("keyed", *option)
        keys = set(by_key(found.removesuffix(b"\n").split(b"\n")))
        assert not keys & used, "a key is in two partitions"
        used |= keys
    assert len(used) == 97
