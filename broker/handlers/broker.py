"""InitProducerId and DescribeBroker: what is asked of a broker as such.

Owns the two handlers. Must not know topics beyond their counts.

Invariants:
    BH1 Neither request changes anything that is stored, so both are answered while the disk is
        full or a partition damaged.

Producer ids: 43 random bits of this start of the broker and a 20-bit counter.

Owns how they are put together. Must not know registry or files: nothing is stored, so a wiped
or mirrored broker repeats no id (the chance that two starts draw the same 43 bits is 1 in
8.8e12).

Invariants:
    I1  An allocator gives no id twice; when the counter is used up it draws new random bits.
    I2  Ids are positive and fit 63 bits.

The Versions request: the first one on a connection, answered by the shell itself.

Owns the answer's facts. Must not know partitions.

Invariants:
    HV1 The list names exactly the APIs that dispatch serves, by key.
"""

import os
import random
from collections.abc import Set as AbstractSet

from ringlog import __version__
from ringlog.broker.cluster.context import Context
from ringlog.broker.config.topic import weakness
from ringlog.broker.replicas.manager import Partitions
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
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.types import ProducerId

RANDOM_BITS = 43
COUNTER_BITS = 20


class ProducerIds:
    """One per broker, on the reactor thread."""

    __slots__ = ("_counter", "_high", "_rng")

    def __init__(self, rng: random.Random) -> None:
        """Use `rng` (`random.SystemRandom()` in a real broker) for the random bits."""
        self._rng = rng
        self._high = rng.getrandbits(RANDOM_BITS)
        self._counter = 0

    def allocate(self) -> ProducerId:
        """Return an id that was not given before."""
        if self._counter == 1 << COUNTER_BITS:
            self._high = self._rng.getrandbits(RANDOM_BITS)
            self._counter = 0
        producer_id = self._high << COUNTER_BITS | self._counter
        self._counter += 1
        return ProducerId(producer_id)


def versions_handler(context: Context, served: AbstractSet[ApiKey]) -> Handler:
    """The handler of Versions; `served` is what dispatch has a row for."""
    apis = [
        ApiVersions(int(key), APIS[key].min_version, APIS[key].max_version)
        for key in sorted(served)
    ]

    def handle(
        request: VersionsRequest,  # noqa: ARG001  who asks makes no difference
        frames: list[memoryview],  # noqa: ARG001  it has none
        reply: Reply,
        now_ms: int,
    ) -> None:
        reply.send(
            VersionsResponse(
                cluster_id=context.cluster_id,
                broker_id=context.broker_id,
                broker_version=__version__,
                apis=apis,
                max_message_bytes=context.config.max_message_bytes,
                max_payload_frames=MAX_PAYLOAD_FRAMES,
                now_ms=now_ms,
            )
        )

    return handle


OPEN_FILES = "/proc/self/fd"
"""One entry per descriptor of this process (Linux)."""


class BrokerHandlers:
    """One method per request. One per broker."""

    def __init__(self, context: Context, partitions: Partitions, scrubber: Scrubber) -> None:
        self._context = context
        self._partitions = partitions
        self._scrubber = scrubber
        self._producer_ids = ProducerIds(context.rng)

    def init_producer_id(
        self,
        request: InitProducerIdRequest,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        """InitProducerId: nothing is stored, so it cannot fail."""
        del request, frames, now_ms
        reply.send(InitProducerIdResponse(self._producer_ids.allocate(), 0))

    def describe(
        self,
        request: DescribeBrokerRequest,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        """DescribeBroker: facts, judged by `ringlog doctor`."""
        del request, frames
        context, partitions = self._context, self._partitions
        warnings = [weakness(topic.name, topic.settings) for topic in partitions.topics.values()]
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
                open_files=len(RealDirectory(OPEN_FILES).names()),
                open_files_limit=open_files_limit(),
                flush_policy="majority",
                partitions=partitions.count(),
                damaged=[f"{key}: {error}" for key, error in partitions.damaged()],
                warnings=[warning for warning in warnings if warning],
                checked_ms=self._scrubber.state.whole_ms,
                damage_met=partitions.damage_notes.rows(),
                free_inodes=partitions.space.free_inodes,
                reserve_inodes=partitions.space.reserve_inodes,
            )
        )
