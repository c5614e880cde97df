"""The Versions response."""

import random
from collections.abc import Sequence
from typing import cast

from ringlog import __version__
from ringlog.broker.cluster.context import Context
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.handlers.broker import versions_handler
from ringlog.broker.network.internal_client import NullInternalClient
from ringlog.broker.runtime.interface import Reply, Runtime
from ringlog.broker.runtime.links import NoPeers
from ringlog.client.protocol.messages import ApiKey, ApiVersions, VersionsRequest, VersionsResponse
from ringlog.registry.model import BrokerInfo
from ringlog.registry.standalone import StandaloneRegistry
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import BrokerId
from tests.unit.broker.replica_bench import Clock


class Answer:
    """A fake reply that records the response body."""

    def __init__(self) -> None:
        self.user = ""
        self.body: object = None

    def send(self, body: object, frames: Sequence[bytes] = ()) -> None:
        self.body = body


def context() -> Context:
    directory = MemoryDirectory()
    directory.create()
    return Context(
        config=BrokerConfig(),
        runtime=cast("Runtime", Clock()),
        registry=StandaloneRegistry.open(directory, BrokerInfo(3, "h:1")),
        directory=directory,
        marks=DurableMarks.open(directory),
        cluster_id="the-cluster",
        broker_id=BrokerId(3),
        directory_id="d",
        listen="h:1",
        advertise="h:1",
        started_ms=0,
        rng=random.Random(1),
        boot_id="boot",
        links=NoPeers(),
        internal_client=NullInternalClient(cast("Runtime", None)),
    )


def test_versions_identifies_the_broker_and_lists_its_apis_by_key() -> None:
    served = {ApiKey.PRODUCE, ApiKey.VERSIONS, ApiKey.METADATA}
    answer = Answer()
    handler = versions_handler(context(), served)
    handler(VersionsRequest("c", "1"), [], cast("Reply", answer), 99)
    body = answer.body
    assert isinstance(body, VersionsResponse)
    assert (body.cluster_id, body.broker_id, body.now_ms) == ("the-cluster", 3, 99)
    assert body.broker_version == __version__
    assert body.apis == [ApiVersions(0, 0, 0), ApiVersions(1, 0, 0), ApiVersions(8, 0, 0)]
    assert body.max_payload_frames == 1024
