"""Decides whether a simulated cluster is quiescent, and explains why it is not."""

from typing import TYPE_CHECKING

from ringlog.broker.replicas.partition import Partition
from ringlog.registry.plan import IN_PROGRESS
from ringlog.replication.quorum import is_majority
from ringlog.storage.types import TopicPartition

if TYPE_CHECKING:
    from ringlog.tools.simulator.cluster.world import ClusterWorld


def is_quiescent(world: ClusterWorld) -> bool:
    """Return True if all client calls are complete and all replicas are equal and durable."""
    return next(iter(_pending_work(world)), None) is None


def describe_pending(world: ClusterWorld) -> str:
    """Return a one-line description of the work that is still pending."""
    return "not quiescent: " + "; ".join(_pending_work(world)[:6])


def replicas_of(world: ClusterWorld, partition: TopicPartition) -> list[Partition]:
    """Return the open replicas of a partition."""
    found = []
    for broker in world.brokers.values():
        if broker.core is None:
            continue
        topic = broker.core.partitions.topics.get(partition.topic)
        slot = topic.slots.get(partition.partition) if topic is not None else None
        if slot is not None and slot.partition is not None and slot.partition.closed_by is None:
            found.append(slot.partition)
    return found


def compacted_offsets(world: ClusterWorld) -> int:
    """Return how many offsets the open replicas have compacted, in all."""
    return sum(
        replica.log.compaction.clean
        for place in world.partitions
        for replica in replicas_of(world, place)
    )


def _pending_work(world: ClusterWorld) -> list[str]:
    reasons = [f"{b.name} is not serving" for b in world.brokers.values() if not b.is_serving]
    if world.history.open:
        reasons.append(f"{world.history.open} writes are pending")
    if world.admin.waiting:
        reasons.append(f"{world.admin.waiting} admin requests are pending")
    if world.end_offset_poller is not None and world.end_offset_poller.waiting:
        reasons.append(f"{world.end_offset_poller.waiting} end offset requests are pending")
    if world.group_workload is not None:
        reasons += world.group_workload.pending_work()
    reasons += _pending_reassignments(world)
    for topic in world.options.topics:
        for number in range(topic.partitions):
            place = TopicPartition(topic.name, number)
            why = _partition_problem(world, place, topic.replication_factor)
            if why:
                reasons.append(f"{place} {why}")
    return reasons


def _pending_reassignments(world: ClusterWorld) -> list[str]:
    """Describe the unfinished plans and the partitions that still have to be reassigned."""
    reasons, is_lost = [], False
    directories = {broker.directory_id for broker in world.brokers.values()}
    for topic in world.topics.values():
        for number, row in enumerate(topic.partitions):
            place = TopicPartition(topic.name, number)
            named = tuple(world.brokers[broker].directory_id for broker in row.replicas)
            if not is_majority(directories, _voters(world, place) or row.directories):
                # At least half of the voters were wiped, so neither this partition nor any plan
                # that moves it can make progress.
                is_lost = True
            elif row.moving is not None or row.directories != named:
                reasons.append(f"{place} has the assignment {row}")
    plans = () if is_lost else world.registry_service.shared.plans
    return [
        *(f"plan {plan.plan_id} is {plan.state}" for plan in plans if plan.state in IN_PROGRESS),
        *reasons,
    ]


def _voters(world: ClusterWorld, place: TopicPartition) -> tuple[str, ...]:
    """Return the voters in the most up-to-date open log, or () if there is no such log.

    The assignment names the old voters until a move has ended, and so may a departing replica.
    """
    replicas = replicas_of(world, place)
    newest = max(replicas, key=lambda one: (one.log.raft_log.last_term, one.log.end), default=None)
    return () if newest is None else newest.group.configuration.voters


def _partition_problem(world: ClusterWorld, place: TopicPartition, factor: int) -> str:
    committed_log = world.committed_log(place)
    if committed_log is None:
        return "has committed nothing"
    replicas = replicas_of(world, place)
    if len(replicas) != factor:
        return f"is open on {len(replicas)} of {factor} brokers"
    leaders = [replica for replica in replicas if replica.is_ready]
    if len(leaders) != 1:
        return f"has {len(leaders)} leaders"
    members = leaders[0].group.configuration
    if sorted(replica.group.me for replica in replicas) != list(members.voters) or members.learners:
        return f"has the unexpected Raft configuration {members}"
    for replica in replicas:
        log = replica.log
        ends = (replica.high_watermark, log.end.offset, log.durable.offset)
        if set(ends) != {committed_log.end.offset} or log.end != committed_log.end:
            return (
                f"on {replica.group.me} ends at {ends} {log.end}, but the committed log "
                f"ends at {committed_log.end}"
            )
        if log.compaction.is_due or log.compaction.clean != leaders[0].log.compaction.clean:
            return f"on {replica.group.me} has not finished compacting: {log.compaction}"
    return ""
