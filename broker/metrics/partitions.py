"""Samples of a broker's topics, replicas, disk and view of the cluster."""

import threading
from collections.abc import Iterator
from itertools import chain
from typing import NamedTuple

from ringlog import __version__
from ringlog.broker.cluster.context import Context
from ringlog.broker.core import BrokerCore
from ringlog.broker.metrics.catalogue import Sample
from ringlog.broker.metrics.reactor_calls import ReactorCalls
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.client.errors import PartitionDamaged
from ringlog.client.protocol.offset_gaps import Gaps, count_records, gaps_in
from ringlog.registry.model import TopicState
from ringlog.storage.log.tally import Reader

CATCH_UP_S = 0.5
"""Time that a follower gets to store what was committed when the scrape began.

Under load, the slowest follower is always slightly behind, which is not under-replication.
"""


class _Behind(NamedTuple):
    """A partition with followers that did not have all committed entries."""

    partition: Partition
    followers: list[str]
    high_watermark: int


def partition_samples(context: Context, core: BrokerCore, reactor: ReactorCalls) -> list[Sample]:
    """Return all samples except those of requests and groups. Blocks the calling thread."""
    behind: list[_Behind] = []
    samples = reactor.scan(chain(_topics(context, core, behind), _broker(context, core)))
    if behind:
        threading.Event().wait(CATCH_UP_S)
    still_behind = reactor.scan(map(_is_still_behind, behind))
    return [*samples, Sample("partitions_under_replicated", sum(still_behind))]


def _topics(context: Context, core: BrokerCore, behind: list[_Behind]) -> Iterator[Sample | None]:
    """Yield the samples of the local replicas, and add those with slow followers to `behind`."""
    hosted = led = damaged = 0
    for topic in list(core.partitions.topics.values()):
        stored = context.registry.view().topics.get(topic.name)
        gaps = gaps_in(stored.config if stored else {})
        records = size_bytes = remote_bytes = waiting_bytes = waited_ms = 0
        for slot in list(topic.slots.values()):
            hosted += 1
            damaged += isinstance(slot.failure, PartitionDamaged)
            partition = slot.partition
            if partition is not None and partition.closed_by is None and partition.is_leader:
                led += 1
                records += _retained_records(partition, gaps.get(partition.key.partition, ()))
                size_bytes += partition.log.size_bytes
                if (history := partition.settings.history) is not None:
                    remote_bytes += history.row(partition.key.partition).size_bytes
                    waiting_bytes += core.tiering.retention.waiting_bytes(partition)
                    waited_ms = max(waited_ms, core.tiering.retention.waited_ms(partition))
                if followers := _slow_followers(slot, partition):
                    behind.append(_Behind(partition, followers, partition.high_watermark))
            yield None
        labels = (topic.name,)
        yield Sample("records_in_total", topic.records_in, labels)
        yield Sample("bytes_in_total", topic.bytes_in, labels)
        yield Sample("bytes_out_total", topic.bytes_out, labels)
        yield Sample("retained_records", records, labels)
        yield Sample("retained_bytes", size_bytes, labels)
        if topic.settings.history is not None:
            yield Sample("history_bytes", remote_bytes, labels)
            yield Sample("history_waiting_bytes", waiting_bytes, labels)
            yield Sample("history_waiting_seconds", waited_ms / 1000, labels)
    yield Sample("partitions_hosted", hosted)
    yield Sample("partitions_led", led)
    yield Sample("partitions_damaged", damaged + len(core.partitions.damage_handler.unrepaired()))


def _retained_records(partition: Partition, gaps: Gaps) -> int:
    """Return the lower of two upper bounds. The tally lacks the gaps from before the start."""
    start, end = partition.first_offset, partition.high_watermark
    if start >= end:
        return 0
    tallied, _ = partition.log.tally.count(start, end, Reader(None))
    return min(tallied, count_records(gaps, start, end))


def _slow_followers(slot: ReplicaSlot, partition: Partition) -> list[str]:
    group = partition.group
    return [one for one in slot.directories if one != group.me and not group.has_caught_up(one)]


def _is_still_behind(found: _Behind) -> bool:
    partition, group = found.partition, found.partition.group
    if partition.closed_by is not None or not partition.is_leader:
        return False
    # A follower that has stored nothing also has offset 0.
    target = max(1, found.high_watermark)
    return not all(
        group.has_caught_up(one) or (group.is_up(one) and group.match_of(one).offset >= target)
        for one in found.followers
    )


def _broker(context: Context, core: BrokerCore) -> Iterator[Sample | None]:
    routing, space, counts = core.cluster.routing, core.partitions.space, core.metrics
    leaderless = 0
    for topic in list(context.registry.view().topics.values()):
        if topic.state is TopicState.ONLINE:
            leaderless += sum(leader.error is not None for leader in routing.leaders(topic))
            yield None
    members = context.registry.membership()
    yield Sample("broker_info", 1, (str(context.broker_id), context.cluster_id, __version__))
    if context.config.zookeeper:
        yield Sample("zookeeper_connected", members.connected)
    values = {
        "partitions_leaderless": leaderless,
        "peers_unreachable": sum(not routing.is_connected(one) for one in routing.known_brokers),
        "controller": routing.controller_error() is None,
        "elections_won_total": counts.elections_won,
        "duplicate_batches_total": counts.duplicate_batches,
        "rejected_batches_total": counts.refused_batches,
        "produce_timeouts_total": counts.produce_timeouts,
        "cold_reads_total": counts.cold_reads,
        "interim_responses_total": counts.interim_responses,
        "waiting_fetches": len(core.partitions.readers),
        "overloaded": core.is_overloaded,
        "replication_in_flight_bytes": core.raft_links.budgets.used_bytes,
        "event_loop_behind_seconds_total": context.behind_ms() / 1000,
        "disk_free_bytes": space.free_bytes,
        "disk_reserve_bytes": space.reserve_bytes,
        "disk_full": space.is_full,
        "disk_wait_seconds": context.disk_wait_ms() / 1000,
        "disk_stalled": core.disk.rules.is_stalled or core.disk.rules.is_withdrawn,
        "disk_full_rejections_total": counts.disk_full_refusals,
        "disk_full_retries_total": counts.disk_full_retries,
        "unflushed_bytes": counts.unstored_bytes_now,
        "damage_found_total": counts.damaged_partitions,
        "segments_repaired_total": counts.mended_segments,
        "replicas_discarded_total": counts.renewed_replicas,
        "scrubbed_bytes_total": counts.scrubbed_bytes,
        "scrub_passes_total": counts.scrub_rounds,
        "scrub_damaged_segments_total": counts.scrub_damage,
    }
    for name, value in values.items():
        yield Sample(name, value)
