"""The metadata cache: lookups, stale responses and redirects."""

import time

import pytest

from ringlog.client.errors import ErrorCode, ErrorInfo
from ringlog.client.network.routing.metadata import MAX_MISSING, NO_LEADER, MetadataCache
from ringlog.client.protocol.messages import (
    BrokerEndpoint,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)

MISSING = ErrorInfo(int(ErrorCode.UNKNOWN_TOPIC), "no such topic")


def answer(*topics: TopicMetadata, brokers: int = 2) -> MetadataResponse:
    rows = [BrokerEndpoint(number, f"host{number}:1") for number in range(1, brokers + 1)]
    return MetadataResponse("c", 1, rows, list(topics))


def topic(
    name: str, *leaders: int, epoch: int = 1, uuid: bytes = b"u", error: ErrorInfo | None = None
) -> TopicMetadata:
    rows = [PartitionMetadata(p, leader, epoch, [1, 2]) for p, leader in enumerate(leaders)]
    return TopicMetadata(name, uuid, rows, error)


def test_leaders_and_endpoints() -> None:
    cache = MetadataCache()
    assert cache.leader("t", 0) == NO_LEADER
    cache.apply(answer(topic("t", 1, 2)))
    assert [cache.leader("t", p) for p in (-1, 0, 1, 2)] == [NO_LEADER, 1, 2, NO_LEADER]
    assert cache.endpoint(2) == "host2:1"
    assert cache.endpoint(3) is None
    assert [row.broker_id for row in cache.brokers] == [1, 2]
    assert cache.names == ("t",)


def test_partitions_may_arrive_in_any_order() -> None:
    cache = MetadataCache()
    rows = [PartitionMetadata(1, 8, 1, []), PartitionMetadata(0, 7, 1, [])]
    cache.apply(answer(TopicMetadata("t", b"u", rows)))
    assert cache.leader("t", 0) == 7


def test_older_epoch_never_replaces_a_newer_one() -> None:
    cache = MetadataCache()
    cache.apply(answer(topic("t", 2, epoch=5)))
    cache.apply(answer(topic("t", 1, epoch=4)))
    assert cache.leader("t", 0) == 2
    cache.apply(answer(topic("t", 1, epoch=6)))
    assert cache.leader("t", 0) == 1


def test_recreated_topic_starts_over() -> None:
    cache = MetadataCache()
    cache.apply(answer(topic("t", 2, epoch=5, uuid=b"old")))
    cache.apply(answer(topic("t", 1, epoch=0, uuid=b"new")))
    view = cache.topic("t")
    assert view is not None
    assert (view.topic_uuid, view.partitions[0].leader) == (b"new", 1)


def test_unknown_topic_is_removed_and_marked_missing() -> None:
    cache = MetadataCache()
    cache.apply(answer(topic("t", 1)))
    cache.apply(answer(topic("t", error=MISSING)))
    assert cache.topic("t") is None
    assert cache.missing("t") == MISSING
    cache.apply(answer(topic("t", 1)))
    assert cache.missing("t") is None


def test_other_topic_errors_keep_the_cached_entry() -> None:
    cache = MetadataCache()
    cache.apply(answer(topic("t", 1)))
    cache.apply(answer(topic("t", error=ErrorInfo(int(ErrorCode.BUSY), "later"))))
    assert cache.leader("t", 0) == 1


def test_response_without_brokers_keeps_the_cached_ones() -> None:
    cache = MetadataCache()
    cache.apply(answer())
    cache.apply(answer(brokers=0))
    assert cache.endpoint(1) == "host1:1"


def test_lookup_time_is_independent_of_the_topic_count() -> None:
    def seconds(count: int) -> float:
        cache = MetadataCache()
        cache.apply(answer(*(topic(f"t{number}", 1) for number in range(count))))
        best = 1e9
        for _ in range(5):
            began = time.perf_counter()
            for _ in range(2000):
                cache.leader("t7", 0)
            best = min(best, time.perf_counter() - began)
        return best

    assert seconds(5_000) < 5 * seconds(10)


def at(cache: MetadataCache, partition: int = 0) -> tuple[int, int]:
    view = cache.topic("t")
    assert view is not None
    row = view.partitions[partition]
    return row.leader, row.leader_epoch


def known(*leaders: int, epoch: int = 5) -> MetadataCache:
    cache = MetadataCache()
    cache.apply(answer(topic("t", *leaders, epoch=epoch)))
    return cache


def test_no_leader_replaces_a_leader_of_the_same_epoch_but_not_a_newer_one() -> None:
    cache = known(2)
    gone = PartitionMetadata(0, NO_LEADER, 5, [1, 2], MISSING)
    cache.apply(answer(TopicMetadata("t", b"u", [gone])))
    assert at(cache) == (NO_LEADER, 5)
    assert cache.partition_error("t", 0) is not None
    cache.apply(answer(topic("t", 1, epoch=6)))
    cache.apply(answer(TopicMetadata("t", b"u", [gone])))
    assert at(cache) == (1, 6)


def test_partition_count_never_shrinks_for_the_same_topic() -> None:
    cache = known(1, 2)
    cache.apply(answer(topic("t", 2, epoch=6)))
    assert [at(cache, 0), at(cache, 1)] == [(2, 6), (2, 5)]
    cache.apply(answer(topic("t", 1, uuid=b"new")))
    view = cache.topic("t")
    assert view is not None
    assert len(view.partitions) == 1


@pytest.mark.parametrize(
    ("leader", "refused_by", "says", "leads", "somewhere"),
    [
        (1, 1, (2, 6), (2, 6), True),  # newer epoch
        (1, 2, (2, 6), (2, 6), False),  # newer epoch, but the sender names itself
        (1, 1, (2, 5), (2, 5), True),  # same epoch, sent by the cached leader
        (1, 3, (2, 5), (1, 5), True),  # same epoch, sent by another broker: ignored
        (-1, 3, (2, 5), (2, 5), True),  # same epoch, no cached leader
        (1, 1, (2, 4), (1, 5), False),  # older epoch
        (1, 3, (2, 4), (1, 5), True),  # older epoch, and the cached leader is not the sender
        (1, 1, (-1, 9), (1, 5), False),  # no leader given
        (1, 1, (2, -1), (1, 5), False),  # no epoch given
        (-1, 3, (-1, 5), (-1, 5), False),
    ],
)
def test_which_redirects_are_applied(
    leader: int,
    refused_by: int,
    says: tuple[int, int],
    leads: tuple[int, int],
    somewhere: bool,
) -> None:
    cache = known(leader, 2)
    broker_id, epoch = says
    endpoint = "" if broker_id < 0 else f"host{broker_id}:1"
    found = cache.redirect("t", 0, broker_id, endpoint, epoch, refused_by=refused_by)
    assert (at(cache), found) == (leads, somewhere)
    assert at(cache, 1) == (2, 5)


def test_redirect_updates_the_address_of_a_new_or_moved_broker() -> None:
    cache = known(1)
    assert cache.redirect("t", 0, 9, "host9:1", 6, refused_by=1)
    assert cache.endpoint(9) == "host9:1"
    assert cache.redirect("t", 0, 2, "elsewhere:2", 7, refused_by=9)
    assert cache.endpoint(2) == "elsewhere:2"
    assert not cache.redirect("t", 0, 8, "", 8, refused_by=2), "it has no address"


def test_redirect_clears_the_partition_error_and_ignores_unknown_partitions() -> None:
    cache = MetadataCache()
    gone = PartitionMetadata(0, NO_LEADER, 5, [1], MISSING)
    cache.apply(answer(TopicMetadata("t", b"u", [gone])))
    assert cache.redirect("t", 0, 2, "host2:1", 5, refused_by=1)
    assert cache.partition_error("t", 0) is None
    assert not cache.redirect("t", 1, 2, "host2:1", 9, refused_by=1)
    assert not cache.redirect("x", 0, 2, "host2:1", 9, refused_by=1)
    assert cache.topic("x") is None


def test_latest_controller_redirect_wins() -> None:
    cache = known(1)
    assert cache.controller_id == 1
    assert cache.redirect_controller(2, "host2:1", refused_by=1)
    assert cache.controller_id == 2
    assert not cache.redirect_controller(-1, "", refused_by=2)
    assert not cache.redirect_controller(2, "host2:1", refused_by=2)
    assert cache.redirect_controller(7, "host7:1", refused_by=2)
    assert cache.endpoint(7) == "host7:1"


def test_apply_reports_whether_anything_changed() -> None:
    cache = MetadataCache()
    one = answer(topic("t", 1))
    assert [cache.apply(one), cache.apply(one)] == [True, False]
    assert cache.apply(answer(topic("t", 2, epoch=2)))
    assert cache.apply(answer(topic("t", error=MISSING)))
    assert not cache.apply(answer(topic("t", error=MISSING)))
    assert cache.apply(answer(brokers=3))
    moved = answer(brokers=3)
    moved.controller_id = 2
    assert [cache.apply(moved), cache.apply(moved)] == [True, False]


def test_all_missing_topics_of_one_response_are_remembered() -> None:
    cache, names = MetadataCache(), [f"t{number}" for number in range(MAX_MISSING + 1)]
    cache.apply(answer(*(topic(name, error=MISSING) for name in names)))
    assert all(cache.missing(name) for name in names)


def test_watchers_are_notified_of_replaced_and_removed_topics() -> None:
    cache = MetadataCache()
    cache.apply(answer(*(topic(name, 1) for name in ("still", "told", "moved", "gone"))))
    names = cache.watch()
    cache.apply(answer(topic("told", 2), topic("gone", error=MISSING), topic("no", error=MISSING)))
    cache.redirect("moved", 0, 2, "host2:1", 2, refused_by=1)
    assert names == {"told", "moved", "gone"}
