"""A promotion never hides records that were not copied, and never leaves two sites writable."""

import json
import shutil

import pytest

from ringlog.client import BatchProducer, errors
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.sites import MirrorRefused
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.mirror import mirroring
from tests.fixtures.waiting import until


def send(site, topic, *values):
    with BatchProducer(site.address) as producer:
        return [producer.send(topic, value, partition=0).result().offset for value in values]


def states(mirror_command, site):
    shown = mirror_command("status", "--target", site.address, "--json")[1]
    return {row["topic"]: row["state"] for row in json.loads(shown)["topics"]}


@pytest.mark.parametrize("count", [2, 4, 6], ids=["shorter", "as long", "longer"])
def test_a_primary_that_was_restored_from_a_backup(pair, tmp_path, mirror_command, count):
    first, second = pair.first, pair.second
    for name in ("orders", "healthy"):
        make_topic(first.address, name, 1)
    pair.copy("orders", "healthy")
    first.stop()
    shutil.copytree(tmp_path / "first", tmp_path / "backup")
    first.start()
    send(first, "orders", *[b"old"] * 4)
    pair.copy("orders")
    first.stop()
    shutil.rmtree(tmp_path / "first")
    shutil.move(tmp_path / "backup", tmp_path / "first")
    first.start()
    send(first, "orders", *[b"new"] * count)

    assert states(mirror_command, second) == {"healthy": "mirrored", "orders": "stopped"}
    with pytest.raises(MirrorRefused, match="orders-0 on the target has records that the source"):
        pair.promote(second)
    assert send(first, "healthy", b"last") == [1]

    code, _, said = mirror_command("promote", "--target", second.address, "--force")
    assert (code, "no record was lost" in said, "orders-0" in said) == (0, False, True)
    assert second.values("healthy") == [b"0", b"last"]
    with pair.mirror():
        until(lambda: "orders.unmirrored.2" in first.admin.list_topics())
        send(second, "orders", b"a", b"b", b"c")
        pair.wait_for_copy("orders")
    assert first.values("orders.unmirrored.2") == [b"0", *[b"new"] * count]
    assert first.records("orders") == second.records("orders")


@pytest.mark.parametrize(
    ("is_killed", "count"),
    [(True, 50), (True, 2000), (False, 50)],
    ids=["killed", "grown", "clean"],
)
def test_an_in_memory_copy_is_made_anew_after_a_restart(pair, tmp_path, is_killed, count):
    first, second = pair.first, pair.second
    first.admin.create_topic("cache", 1, config={"storage": "memory"})
    fill(first.address, "cache", 100)
    pair.copy("cache")
    shutil.copytree(tmp_path / "second", tmp_path / "crashed")  # the files that kill -9 leaves
    second.stop()
    if is_killed:
        shutil.rmtree(tmp_path / "second")
        shutil.move(tmp_path / "crashed", tmp_path / "second")
    second.start()
    until(lambda: second.ends("cache") == [1100 if is_killed else 100])
    fill(first.address, "cache", count)

    assert pair.promote(second).is_drained
    assert len(second.records("cache")) == 100 + count
    assert second.records("cache") == first.records("cache")


def test_a_forced_promotion_stops_and_drains_a_source_with_a_refused_topic(pair, mirror_command):
    first, second = pair.first, pair.second
    for name in ("orders", "recreated"):
        make_topic(first.address, name, 1)
    pair.copy("orders", "recreated", copies_deletions=False)
    first.admin.delete_topic("recreated")
    make_topic(first.address, "recreated", 2)
    for site in (first, second):
        make_topic(site.address, "taken", 1)
    fill(first.address, "orders", 500)
    expected = {"orders": "mirrored", "recreated": "refused", "taken": "refused"}
    assert states(mirror_command, second) == expected

    promoted = pair.promote(second, force=True)
    assert (promoted.is_drained, len(promoted.left_behind)) == (False, 2)
    assert len(second.records("orders")) == 501
    for name in expected:
        with pytest.raises(errors.ReadOnly):
            send(first, name, b"refused")
    with pair.mirror() as mirror:
        until(lambda: {"recreated", "taken"} <= mirror.problems.current.keys())
    assert first.values("recreated") == [b"0", b"1"]


def test_a_forced_promotion_stops_a_source_that_it_has_no_time_to_drain(pair):
    make_topic(pair.first.address, "orders", 1)
    pair.copy("orders")
    make_topic(pair.first.address, "new", 1)
    promoted = pair.promote(pair.second, force=True, timeout_ms=0)
    assert (promoted.is_drained, promoted.is_source_stopped) == (False, True)
    with pytest.raises(errors.ReadOnly):
        send(pair.first, "orders", b"refused")


@pytest.fixture
def two_primaries(pair):
    """Both sites were promoted to epoch 2 at the same offset, and have taken a record since."""
    make_topic(pair.first.address, "orders", 1)
    pair.copy("orders")
    for site, value in ((pair.first, b"first"), (pair.second, b"second")):
        assert Promoter(None, site.client, force=True).promote().site.epoch == 2
        send(site, "orders", value)


def check_failback(pair, winner, loser):
    kept, saved = (b"first", b"second") if winner is pair.first else (b"second", b"first")
    until(lambda: any(".unmirrored." in name for name in loser.admin.list_topics()))
    send(winner, "orders", b"next")
    pair.wait_for_copy("orders")
    assert loser.values("orders") == [b"0", kept, b"next"]
    assert loser.values(f"orders.unmirrored.{winner.record.epoch}") == [saved]
    assert (winner.record.role, loser.record.role) == ("primary", "standby")


@pytest.mark.usefixtures("two_primaries")
def test_mirrors_choose_one_of_two_primaries(pair):
    with pair.mirror(), mirroring(pair.second.address, pair.first.address):
        check_failback(pair, pair.first, pair.second)


@pytest.mark.usefixtures("two_primaries")
def test_the_operator_chooses_one_of_two_primaries(pair):
    assert pair.promote(pair.second, force=True).is_source_stopped
    with pytest.raises(errors.ReadOnly):
        send(pair.first, "orders", b"refused")
    with pair.mirror():
        check_failback(pair, pair.second, pair.first)
