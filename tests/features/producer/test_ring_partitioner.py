"""`partitioner="ring"` places keys on a ring of virtual nodes."""

from collections import Counter

from ringlog.client import Admin, BatchProducer
from ringlog.registry.placement.ring import Ring
from ringlog.tools.cli import main
from tests.fixtures.clients import consumer_of, make_topic

KEYS = [f"user-{number}" for number in range(10_000)]
PINNED = [1, 1, 5, 1, 5, 1, 5, 5, 2, 1, 2, 5, 4, 2, 3, 2, 5, 4, 2, 0]
"""The partitions of the first keys, out of six. Stored topics rely on them: never change them."""


def partitions_of(address):
    with BatchProducer(address, partitioner="ring") as producer:
        deliveries = [producer.send("t", b"", key) for key in KEYS]
    return [delivery.result().partition for delivery in deliveries]


def test_few_keys_move_and_only_to_the_new_partition(broker):
    make_topic(broker.address, "t", partitions=6)
    before = partitions_of(broker.address)
    ring = Ring((f"partition-{p}-replica-{r}", p) for p in range(6) for r in range(256))
    assert before == [ring.owner(key) for key in KEYS]
    with Admin(broker.address) as admin:
        admin.add_partitions("t", 7)
    after = partitions_of(broker.address)
    moved = [new for old, new in zip(before, after, strict=True) if old != new]
    assert set(moved) == {6}
    assert len(moved) <= 0.2 * len(KEYS)
    for counts in (Counter(before), Counter(after)):
        assert max(counts.values()) <= 1.3 * len(KEYS) / len(counts)


def test_the_command_has_the_pinned_placement(broker, tmp_path):
    make_topic(broker.address, "t", partitions=6)
    wanted = dict(zip(KEYS, PINNED, strict=False))
    (tmp_path / "lines").write_text("".join(f"{key}:x\n" for key in wanted))
    words = ["produce", "t", str(tmp_path / "lines"), "--key-separator=:", "--partitioner=ring"]
    assert main([*words, "-b", broker.address]) == 0
    with consumer_of(broker.address) as consumer:
        assert {one.key.decode(): one.partition for one in consumer.replay("t")} == wanted
