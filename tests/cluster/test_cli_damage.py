"""How `consume`, `doctor` and the `log` commands report and repair a corrupt segment."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fixtures.processes import CliBroker, ringlog

ALL = b"one a\none b\ntwo a\ntwo b\nthree a\nthree b\n"
SEGMENT = "00000000000000000000.log"


class Damaged(CliBroker):
    """A broker with the topics `good` and `bad`. The second batch of `bad` is corrupt."""

    position = 0
    """The byte position of the corrupt batch."""
    offset = end = 0
    """The offsets of the corrupt batch. The producer may split its input into smaller batches."""


@pytest.fixture(scope="module")
def damaged(tmp_path_factory: pytest.TempPathFactory) -> Damaged:
    """A cleanly stopped broker, in whose data one bit was flipped afterwards."""
    with Damaged(tmp_path_factory.mktemp("damaged")) as made:
        for topic in ("bad", "good"):
            made.output_of("topic", "create", topic)
            for lines in (ALL[:12], ALL[12:24], ALL[24:]):
                made.output_of("produce", topic, stdin=lines)
    dumped = ringlog("log", "dump", "--json", made.data / "bad-0")
    second = json.loads(dumped.stdout.splitlines()[1])
    made.position, made.offset = second["position"], second["base_offset"]
    made.end = second["next_offset"]
    path = made.data / "bad-0" / SEGMENT
    data = bytearray(path.read_bytes())
    data[second["position"] + second["size_bytes"] - 3] ^= 1
    path.write_bytes(data)
    return made


@pytest.fixture
def broker(tmp_path: Path, damaged: Damaged) -> Iterator[Damaged]:
    """A broker running on a copy of the corrupt data."""
    made = Damaged(tmp_path)
    made.position, made.offset, made.end = damaged.position, damaged.offset, damaged.end
    shutil.copytree(damaged.data, made.data)
    with made:
        yield made


def test_consume_and_dump_exit_6_and_locate_the_damage(broker: Damaged) -> None:
    place = f"bad-0/{SEGMENT} at byte {broker.position}"
    consumed = broker.run("consume", "bad", "--from-beginning", "--until-end")
    assert consumed.returncode == 6
    assert ALL.startswith(consumed.stdout)
    assert place in consumed.stderr.decode()
    assert f"offsets {broker.offset} to" in consumed.stderr.decode()
    assert broker.everything_in("good") == ALL
    dumped = ringlog("log", "dump", broker.data / "bad-0")
    assert dumped.returncode == 6
    assert place in dumped.stderr.decode()
    refused = ringlog("log", "verify", broker.data)
    assert refused.returncode == 3
    assert f"in use by process {broker.pid}" in refused.stderr.decode()
    assert refused.stdout == b""


def test_doctor_reports_damage_found_by_a_fetch(broker: Damaged) -> None:
    broker.run("consume", "bad", "--from-beginning", "--until-end")
    examined = broker.run("doctor", "--json")
    assert examined.returncode == 6
    damage = [row for row in json.loads(examined.stdout) if row["level"] == "DAMAGE"]
    assert len(damage) == 1
    assert f"bad-0/{SEGMENT} at byte {broker.position}" in damage[0]["text"]
    assert f"ringlog log verify {broker.data}" in damage[0]["text"]


def test_repair_reports_lost_offsets_and_keeps_the_removed_bytes(broker: Damaged) -> None:
    broker.stop()
    path = broker.data / "bad-0" / SEGMENT
    damaged = path.read_bytes()
    found = ringlog("log", "verify", broker.data)
    assert found.returncode == 6
    first = found.stdout.decode().splitlines()[0]
    position = broker.position
    assert first.startswith(f"damage: {path} at byte {position}: ")
    planned = ringlog("log", "verify", "--repair", "--dry-run", broker.data)
    assert planned.returncode == 6
    assert f"LOSES offsets {broker.offset} to {broker.end} (exclusive)" in planned.stdout.decode()
    assert path.read_bytes() == damaged
    repaired = ringlog("log", "verify", "--repair", broker.data)
    assert repaired.returncode == 0, repaired.stderr
    copy = path.with_name(f"{path.name}.damaged-{position}")
    assert damaged[position:].startswith(copy.read_bytes())
    broker.start()
    lines = ALL.splitlines(keepends=True)
    kept = b"".join(lines[: broker.offset] + lines[broker.end :])
    assert broker.everything_in("bad", "--allow-incomplete") == kept
    broker.output_of("produce", "bad", stdin=b"four\n")
    assert broker.everything_in("bad", "--allow-incomplete") == kept + b"four\n"
    assert broker.run("doctor").returncode == 0


def test_damage_does_not_affect_other_partitions(broker: Damaged) -> None:
    assert broker.run("produce", "good", stdin=b"four\n").returncode == 0
    assert broker.everything_in("good").endswith(b"three b\nfour\n")
