"""Tells `/readyz` whether a broker that has started has caught up, so that a rollout can go on.

Each round asks the leaders for their high watermarks, which any release answers. A replica has
caught up if it can vote and has stored that much by the next round. It is not checked again.

A partition without a majority of live brokers does not count for as long as that lasts. It can have
no leader, and in a cold start the other brokers may be waiting for this one to become ready.
"""

from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.peers.gossip import CONNECT_MS
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.broker.wording import some_partitions
from ringlog.client.network.requests import AtBroker, Response
from ringlog.client.protocol.chunking import chunk_slices
from ringlog.client.protocol.messages import (
    LATEST,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)

ROUND_MS = 500
TIMEOUT_MS = 3_000


class Readiness:
    """Follows the replicas that a broker had when it started. Reactor thread only."""

    def __init__(self, context: Context, routing: Routing, partitions: PartitionManager) -> None:
        self._context = context
        self._runtime = context.runtime
        self._routing = routing
        self._partitions = partitions
        self._started_ms = self._runtime.monotonic_ms()
        self._behind = [slot for slot in partitions.slots() if not slot.is_joining]
        self._targets: dict[ReplicaSlot, int] = {}
        self._requests = 0
        self._round()

    def obstacle(self) -> str:
        """Return why the broker is not ready, or ""."""
        if self._context.broker_id in self._routing.withdrawn:
            return "withdrawn because of a full or stalled disk"
        members = self._context.registry.membership()
        # Without ZooKeeper, only the links show which brokers are alive, once they have come up.
        is_known = members.connected or self._runtime.monotonic_ms() > self._started_ms + CONNECT_MS
        live = {one for one in self._routing.known_brokers if self._routing.is_alive(one, members)}
        live.add(self._context.broker_id)
        names = [
            str(slot.identity.topic_partition)
            for slot in self._behind
            if not is_known or 2 * len(live.intersection(slot.replicas)) > len(slot.replicas)
        ]
        return f"catching up in {some_partitions(names)}" if names else ""

    def _round(self) -> None:
        hosted = set(self._partitions.slots())
        self._behind = [one for one in self._behind if one in hosted and self._is_behind(one)]
        self._targets = {}
        if not self._behind or self._partitions.closing is not None:
            return
        brokers = {one.directory_id: one.broker_id for one in self._routing.brokers()}
        by_leader: dict[int, list[ReplicaSlot]] = {}
        for slot in self._behind:
            if slot.known_leader and (leader := slot.known_leader[0]) and leader in brokers:
                by_leader.setdefault(brokers[leader], []).append(slot)
        for broker_id, slots in by_leader.items():
            self._ask(broker_id, slots)
        self._schedule_if_answered()

    def _is_behind(self, slot: ReplicaSlot) -> bool:
        if len(slot.replicas) == 1:
            return False
        partition = slot.partition
        if partition is None or partition.closed_by is not None or slot not in self._targets:
            return True
        group = partition.group
        can_vote = group.me in group.configuration.voters and not group.is_restricted
        # The log's end alone could be an old tail that the leader has yet to replace.
        stored = min(partition.log.durable.offset, group.committed.offset)
        return not can_vote or stored < self._targets[slot]

    def _ask(self, broker_id: int, slots: list[ReplicaSlot]) -> None:
        rows = [
            ListOffsetsPartition(one.topic, one.topic_uuid.bytes, one.partition, LATEST)
            for one in (slot.identity for slot in slots)
        ]
        for chunk in chunk_slices(rows):
            self._requests += 1
            self._context.internal_client.request(
                AtBroker(broker_id),
                ListOffsetsRequest(rows[chunk], uncommitted=True),
                timeout_ms=TIMEOUT_MS,
                on_done=partial(self._answered, slots[chunk]),
            )

    def _answered(self, slots: list[ReplicaSlot], answer: Response) -> None:
        if isinstance(answer.body, ListOffsetsResponse):
            for slot, result in zip(slots, answer.body.results, strict=False):
                if result.error is None:
                    self._targets[slot] = result.offset
        self._requests -= 1
        self._schedule_if_answered()

    def _schedule_if_answered(self) -> None:
        if not self._requests:
            self._runtime.call_at(self._runtime.monotonic_ms() + ROUND_MS, self._round)
