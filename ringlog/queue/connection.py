"""The clients that queues share, and the creation of topics on first use."""

import contextlib
from collections.abc import Mapping, Sequence

from ringlog.client import (
    AsyncAdmin,
    AsyncBatchProducer,
    AsyncConsumer,
    InvalidPartitions,
    RinglogError,
    TopicExists,
    UnknownTopic,
)
from ringlog.client.aio import timers
from ringlog.client.fetch.gaps import accept_gaps
from ringlog.client.runtime.credentials import CredentialsSource
from ringlog.client.topic_info import TopicInfo
from ringlog.storage.shell import shell_command

_RETRY_S = 0.1
_ATTEMPTS = 300


class Connection:
    """An admin client and a producer for one broker or cluster. They connect on first use."""

    def __init__(
        self, bootstrap_servers: str | Sequence[str] | None, credentials: CredentialsSource = None
    ) -> None:
        self.bootstrap_servers = bootstrap_servers
        self.credentials = credentials
        self.admin = AsyncAdmin(
            bootstrap_servers, credentials=credentials, client_id="ringlog-queue"
        )
        self.producer = AsyncBatchProducer(
            bootstrap_servers,
            credentials=credentials,
            client_id="ringlog-queue",
            raise_on_failure=False,
        )

    def new_consumer(self) -> AsyncConsumer:
        """Return a consumer without a group, which the caller must close."""
        return AsyncConsumer(
            bootstrap_servers=self.bootstrap_servers,
            credentials=self.credentials,
            client_id="ringlog-queue",
            auto_offset_reset="earliest",
            on_lost=accept_gaps,
        )

    async def ensure_topic(
        self,
        name: str,
        partitions: int,
        config: Mapping[str, object],
        replication_factor: int | None = None,
        *,
        grow: bool = False,
    ) -> TopicInfo:
        """Describe a topic after creating it if necessary. Others may be creating it too.

        With `grow`, an existing topic with fewer than `partitions` partitions is extended.
        """
        for _ in range(_ATTEMPTS):
            try:
                topic = await self.admin.describe_topic(name)
            except UnknownTopic:
                with contextlib.suppress(TopicExists):
                    await self.admin.create_topic(name, partitions, replication_factor, config)
                    continue
            else:
                if topic.state == "online":
                    if not grow or len(topic.partitions) >= partitions:
                        return topic
                    with contextlib.suppress(InvalidPartitions):  # another client was faster
                        await self.admin.add_partitions(name, partitions, force=True)
                        continue
            await timers.sleep(_RETRY_S)
        raise RinglogError(
            f"topic {name!r} did not come online with {partitions} partitions",
            hint=f"check with {shell_command('ringlog topic describe', name)}",
        )

    async def close(self) -> None:
        """Wait for pending records, and close the clients."""
        try:
            await self.producer.close()
        finally:
            await self.admin.close()
