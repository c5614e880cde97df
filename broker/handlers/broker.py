"""Handlers for Versions, InitProducerId and DescribeBroker.

None of these requests writes anything, so they work on a full disk or with damaged partitions.

A producer id is a non-negative 63-bit integer: 43 random bits drawn at startup, followed by a
20-bit counter. New random bits are drawn when the counter runs out. Nothing is stored, so a wiped
or cloned broker does not repeat ids. Two draws collide with a probability of 1 in 8.8e12.
"""

import os
import random
from collections.abc import Set as AbstractSet

from ringlog import __version__
from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.site import site_in
from ringlog.broker.config.topic import durability_warning
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.scrubber import Scrubber
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.runtime.process_limits import open_files_limit
from ringlog.client.protocol.framing import MAX_PAYLOAD_FRAMES
from ringlog.client.protocol.messages import (
    APIS,
    ApiKey,
    ApiVersions,
    DescribeBrokerRequest,
    DescribeBrokerResponse,
    InitProducerIdRequest,
    InitProducerIdResponse,
    VersionsRequest,
    VersionsResponse,
)
from ringlog.client.protocol.mirror import SiteRole
from ringlog.client.protocol.releases import check_release
from ringlog.storage import portable
from ringlog.storage.types import ProducerId

RANDOM_BITS = 43
COUNTER_BITS = 20


class ProducerIds:
    """Allocates producer ids. Runs on the reactor thread."""

    __slots__ = ("_counter", "_high", "_rng")

    def __init__(self, rng: random.Random) -> None:
        """`rng` supplies the random bits. A real broker passes `random.SystemRandom()`."""
        self._rng = rng
        self._high = rng.getrandbits(RANDOM_BITS)
        self._counter = 0

    def allocate(self) -> ProducerId:
        """Return a new producer id."""
        if self._counter == 1 << COUNTER_BITS:
            self._high = self._rng.getrandbits(RANDOM_BITS)
            self._counter = 0
        producer_id = self._high << COUNTER_BITS | self._counter
        self._counter += 1
        return ProducerId(producer_id)


def versions_handler(context: Context, served: AbstractSet[ApiKey]) -> Handler:
    """Return the handler for Versions, the first request on a connection.

    The response lists the APIs in `served`, sorted by key.
    """
    apis = [
        ApiVersions(int(key), APIS[key].min_version, APIS[key].max_version)
        for key in sorted(served)
    ]

    def handle(
        request: VersionsRequest,
        frames: list[memoryview],  # noqa: ARG001  the request has no payload
        reply: Reply,
        now_ms: int,
    ) -> None:
        check_release(request.client_version, "client")
        site = site_in(context.registry.view())
        reply.send(
            VersionsResponse(
                cluster_id=context.cluster_id,
                broker_id=context.broker_id,
                broker_version=__version__,
                apis=apis,
                max_message_bytes=context.config.max_message_bytes,
                max_payload_frames=MAX_PAYLOAD_FRAMES,
                now_ms=now_ms,
                site=None if site is None else SiteRole(site.pair, site.epoch, site.role),
                may_limit_connections=context.quotas.quota_of(reply.user).connections > 0,
            )
        )

    return handle


class BrokerHandlers:
    """Handles InitProducerId and DescribeBroker."""

    def __init__(self, context: Context, partitions: PartitionManager, scrubber: Scrubber) -> None:
        self._context = context
        self._partitions = partitions
        self._scrubber = scrubber
        self._producer_ids = ProducerIds(context.rng)
        self._file_system = portable.file_system_type(context.directory.path)

    def init_producer_id(
        self,
        request: InitProducerIdRequest,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        """Handle InitProducerId. It stores nothing, so it cannot fail."""
        del request, frames, now_ms
        reply.send(InitProducerIdResponse(self._producer_ids.allocate(), 0))

    def describe(
        self,
        request: DescribeBrokerRequest,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        """Handle DescribeBroker, which returns the facts that `ringlog doctor` checks."""
        del request, frames
        context, partitions = self._context, self._partitions
        warnings = [
            durability_warning(topic.name, topic.settings) for topic in partitions.topics.values()
        ]
        reply.send(
            DescribeBrokerResponse(
                broker_id=context.broker_id,
                broker_version=__version__,
                cluster_id=context.cluster_id,
                pid=os.getpid(),
                started_ms=context.started_ms,
                now_ms=now_ms,
                listen=context.listen,
                advertise=context.advertise,
                data_directory=context.directory.path,
                free_bytes=partitions.space.free_bytes,
                reserve_bytes=partitions.space.reserve_bytes,
                open_files=portable.open_file_count(open_files_limit()),
                open_files_limit=open_files_limit(),
                flush_policy="majority",
                partitions=partitions.count(),
                damaged=[f"{key}: {error}" for key, error in partitions.damaged()],
                warnings=[warning for warning in warnings if warning],
                checked_ms=self._scrubber.state.whole_ms,
                damage_met=partitions.damage_history.entries(),
                free_inodes=partitions.space.free_inodes,
                reserve_inodes=partitions.space.reserve_inodes,
                file_system=self._file_system,
                certificate_expiry_ms=dict(context.certificate_expiry),
                missing_topics=tuple(
                    context.missing_topics.warnings(context.registry.view().topics)
                ),
            )
        )
