"""Fuzz target: hostile requests for every API, sent to a broker core on a simulated disk.

Most requests are well-formed and fit the broker's state, except for one or two extreme values. Some
are corrupted. An input is the random seed of a request. The broker keeps its state between
requests, so reproducing a failure needs all earlier inputs too.

An input fails if an exception escapes a handler, the broker stops, or a request is never answered.
See `child_process` for the interface.
"""

import functools
import random
from collections.abc import Sequence
from typing import Any

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.network.dispatch import Dispatcher
from ringlog.broker.network.flow_control import Sessions
from ringlog.client.protocol import framing, mirror
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import (
    CommitOffsetsRequest,
    CommitPartition,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupSettings,
    coordinator_partition,
)
from ringlog.storage.types import Buffer
from tests.property.hostile_messages import Hostile, damaged
from tests.unit.broker.core_bench import NOW_MS, Bench, batch

REFUSALS = ()
PEER = b"peer"
HOUR_MS = 3_600_000
MEMBERS = ["a" * 32, "b" * 32]
COPY_CONFIG = {mirror.LINEAGE_SETTING: mirror.as_setting(mirror.Lineage("m"))}
LIKELY: dict[str, Sequence[Any]] = {
    **{name: ["t", "t", "t", "u"] for name in ("topic", "name")},
    **{name: [1, 2] for name in ("total", "max_records", "min_bytes")},
    **{name: [0, 100] for name in ("wait_ms", "max_wait_ms")},
    **{name: [0, 0, 1] for name in ("partition", "offset", "start", "kind", "attempt")},
    "topics": [["t"], ["t", "u"], None],
    "group_id": ["g", "h"],
    "member_id": MEMBERS,
    "client_id": ["client"],
    "config": [{}, {"retention.ms": "1"}, {"segment.bytes": "16384"}, {"storage": "memory"}],
    "settings": [
        GroupSettings(),
        GroupSettings(group_mode="shared"),
        GroupSettings(max_attempts=1),
    ],
    "owned": [[], None],
    "request_id": [b""],
    "timeout_ms": [1000],
    "replication_factor": [-1, 1],
    "acks": [-1, 0, 1],
    "end": [1, 2],
    "broker_id": [7],
    "client_version": ["0"],
    "dead_letter_topic": ["auto"],
}


def make(rng: random.Random, number: int) -> bytes:
    """Return the random seed of a request."""
    return rng.randbytes(8) + number.to_bytes(8)


class World:
    """The broker that receives all requests, and the ids and epochs that a client would know."""

    def __init__(self) -> None:
        self.bench = Bench(max_partitions=60, max_topics=20)
        self._known = dict(LIKELY)
        self._key = m.ApiKey.VERSIONS
        self.sessions = Sessions(BrokerConfig(), self._transmit)
        self.dispatcher = Dispatcher(
            self.bench.handlers,
            self.sessions,
            now_ms=self.bench.now_ms,
            monotonic_ms=self.bench.monotonic_ms,
        )

    def send_random_request(self, rng: random.Random) -> None:
        """Send one random request. Sometimes wait an hour and check that none is still pending."""
        if rng.random() < 0.1:
            self._set_up(rng)
        self._key = rng.choice(list(m.ApiKey))
        kind = m.APIS[self._key].request
        is_mirror = kind.__module__ == mirror.__name__
        body = Hostile(rng, self._set_up_mirror() if is_mirror else self._known).message(kind)
        if self._key == m.ApiKey.ALTER_SITE:
            body[0]["arbiter"] = ""  # the broker would connect to it
        header = framing.encode_request(int(self._key), 0, 1, body)
        if rng.random() < 0.1:
            header = damaged(rng, header)
        frames: list[memoryview] = []
        if self._key in {m.ApiKey.PRODUCE, m.ApiKey.MIRROR_APPEND}:
            rows = next(field for field in reversed(body) if isinstance(field, list))
            count = len(rows) if rng.random() < 0.9 else rng.randrange(3)
            data = batch(b"v", at_ms=NOW_MS)
            frames = [memoryview(damaged(rng, data) if rng.random() < 0.2 else data)] * count
        self.dispatcher.on_message(PEER, header, frames)
        self.bench.settle()
        if rng.random() < 0.005:
            self.bench.advance(HOUR_MS)
            assert len(self.sessions) == 0, "a request was never answered"
        assert self.dispatcher.internal_errors == 0, "an exception escaped a handler"
        assert self.bench.failure is None, self.bench.failure

    def _set_up(self, rng: random.Random) -> None:
        """Restore the state that requests may have destroyed: a topic, and a group with offsets."""
        bench = self.bench
        if "t" not in bench.core.partitions.topics:
            for name in list(bench.core.partitions.topics):
                if not name.startswith("__"):
                    if (site := bench.core.site.current()) and site.role == "switching":
                        self._set_up_mirror()  # a switching site refuses to delete mirrored topics
                    bench.delete(name)  # free capacity under the topic limits
            self._known["topic_uuid"] = [bench.create("t", 2)]
            bench.send_produce(batch(b"v"))
        (topic_uuid,) = self._known["topic_uuid"]
        settings = GroupSettings(group_mode=rng.choice(["shared", "ordered"]))
        for member_id in MEMBERS:
            joining = GroupHeartbeatRequest("g", member_id, 0, "c", 0, ["t"], settings, [])
            reply = bench.send(m.ApiKey.GROUP_HEARTBEAT, joining)
            bench.settle()
            if isinstance(reply.body, GroupHeartbeatResponse):
                self._known["member_epoch"] = [reply.body.member_epoch]
                first = [CommitPartition("t", topic_uuid, 0, 0)]
                begin = CommitOffsetsRequest("g", member_id, reply.body.member_epoch, first, True)
                bench.send(m.ApiKey.COMMIT_OFFSETS, begin)
                bench.settle()

    def _set_up_mirror(self) -> dict[str, Sequence[Any]]:
        """Make the broker a standby with the copy `m`, and return the values that fit it."""
        bench, site = self.bench, self.bench.core.site.current()
        version = 0 if site is None else site.version
        if site is None or (site.role, site.epoch) != ("standby", 1):
            version += 1
            standby = mirror.Site("pair", "standby", version=version)
            bench.send(m.ApiKey.ALTER_SITE, mirror.AlterSiteRequest(standby, 1000))
            bench.settle()
        if "m" not in bench.core.partitions.topics:
            create = mirror.MirrorTopicRequest(version, "m", b"", 2, 1, COPY_CONFIG, 1000)
            bench.send(m.ApiKey.MIRROR_TOPIC, create)
            bench.settle()
        copy = bench.core.partitions.topics.get("m")
        return self._known | {
            **{name: ["m"] for name in ("topic", "name", "origin")},
            **{name: [-1, 0, 0, 1] for name in ("expected_offset", "next_offset", "frame")},
            "topic_uuid": [copy.topic_uuid if copy else b""],
            "site_version": [version],
            "site_epoch": [1],
            "version": [version + 1],
            "failover_ms": [mirror.FAILOVER_MS],
            "topics": [".*"],
            "partition": [0, 1, coordinator_partition("g")],
            "settled": [[], [3, 5]],
        }

    def _transmit(self, peer: bytes, frames: Sequence[Buffer]) -> None:
        framing.decode_response(bytes(frames[0]))  # check that a client can decode it


@functools.cache
def world() -> World:
    """Return the broker, which is created on first use so that the memory limit applies to it."""
    return World()


def feed(data: bytes) -> None:
    """Send the broker the request that this seed generates."""
    world().send_random_request(random.Random(data))
