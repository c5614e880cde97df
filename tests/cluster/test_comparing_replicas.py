"""`ringlog cluster compare` finds a diverged replica, and `cluster refetch` replaces it."""

import json

from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.processes import Result, ringlog
from tests.fixtures.replicated_cluster import BROKERS, await_equal_replicas, leaders, make_topic
from tests.fixtures.waiting import until


def compare(cluster: LocalCluster, topic: str, *options: str) -> Result:
    return ringlog("cluster", "compare", topic, "-b", cluster.bootstrap_servers, *options)


def test_diverged_replica_is_identified_and_refetched(cluster: LocalCluster) -> None:
    make_topic(cluster, "compared")
    lines = b"".join(b"%d\n" % number for number in range(1_000))
    sent = ringlog("produce", "compared", "-b", cluster.bootstrap_servers, stdin=lines)
    assert sent.returncode == 0, sent.stderr
    before = await_equal_replicas(cluster, "compared")
    equal = compare(cluster, "compared")
    assert (equal.returncode, equal.stderr) == (0, b"")
    assert b"compared-0: equal on brokers 1, 2, 3: offsets 0 to 1000 (exclusive)" in equal.stdout

    # Substitute a batch that has a valid checksum. A broker cannot detect that on its own.
    leader = leaders(cluster, "compared")[0]
    odd = next(broker_id for broker_id in BROKERS if broker_id != leader)
    (path,) = (cluster.broker(odd).data / "compared-0").glob("*.log")
    with path.open("r+b") as file:
        file.write(with_altered_first_batch(before))
    until(lambda: compare(cluster, "compared").returncode == 6)
    (row,) = json.loads(compare(cluster, "compared", "--json").stdout)
    assert [one["odd"] for one in row["differences"]] == [[odd]]
    assert row["differences"][0]["first_offset"] == 0

    place = ("compared", "0", str(odd))
    asked = ringlog("cluster", "refetch", *place, "-b", cluster.bootstrap_servers)
    assert asked.returncode == 0, asked.stderr
    assert await_equal_replicas(cluster, "compared") == before
    until(lambda: compare(cluster, "compared").returncode == 0)


def with_altered_first_batch(segment: bytes) -> bytes:
    """Return the segment with different values, and a valid checksum, in its first batch."""
    header = read_header(segment)
    records = decode_records(segment)
    again = encode_batch(
        [b"!" * len(record.value or b"") for record in records],
        timestamps=[record.timestamp for record in records],
        base_offset=header.base_offset,
        leader_epoch=header.leader_epoch,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=header.base_sequence,
    )
    assert len(again) == header.size_bytes
    return again + segment[len(again) :]
