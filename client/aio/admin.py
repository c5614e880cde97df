"""`AsyncAdmin`: topics, partitions and brokers, one awaited call each.

Owns the public shape in a loop. What a call does is `admin_calls`'s, which `Admin` shares.

Invariants:
    AA1 Every public method is one call of `AdminCalls` under the same name, and nothing more.
    AA2 A call that is cancelled may have been carried out, or still be.
    AA3 One that nobody refers to any more gives its connections and threads back.
"""

import os
import sys
import types
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Self, TypeVar

from ringlog.client.admin.groups import ResetTarget
from ringlog.client.admin.operations import AdminCalls
from ringlog.client.admin.sync import make_id
from ringlog.client.aio.io_loop import AsyncClient, run
from ringlog.client.cluster_info import ClusterInfo, ClusterStatus, Plan
from ringlog.client.group_info import DeadLetter, GroupInfo, GroupListing, RedriveResult
from ringlog.client.network.engine import closed_error, monotonic_ms, wall_ms
from ringlog.client.network.operations import Steps
from ringlog.client.protocol.messages import DescribeBrokerResponse
from ringlog.client.protocol.replicas import DigestReplicaResponse, ForceReplicaResponse
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses
from ringlog.client.runtime.no_copy import Uncopied
from ringlog.client.topic_info import CreatedTopic, TopicInfo

T = TypeVar("T")


class AsyncAdmin(Uncopied):
    """Administration of a broker or cluster. Usable as a context manager, in one event loop.

    Each call does what the one of the same name of `Admin` does, and raises the same.
    """

    def __init__(
        self,
        bootstrap_servers: str | Sequence[str] | None = None,
        *,
        client_id: str = "ringlog-admin",
        request_timeout_ms: int = 30_000,
        bootstrap_timeout_ms: int = 10_000,
        connect_timeout_ms: int = 5_000,
    ) -> None:
        """Nothing is sent before the first call.

        Args:
            bootstrap_servers: list of `host:port`, or one string with commas; None takes
                `RINGLOG_BOOTSTRAP_SERVERS`, then 127.0.0.1:5555.
            client_id: name for the broker's logs.
            request_timeout_ms: whole time of a call, retries included.
            bootstrap_timeout_ms: time after which the first call gives up on finding a broker.
            connect_timeout_ms: time for one attempt to connect.

        Raises:
            InvalidArgument: an address or number that no client can use.
        """
        self._client = AsyncClient(
            ClientConfig(
                bootstrap_addresses(bootstrap_servers, os.environ),
                client_id=client_id,
                request_timeout_ms=request_timeout_ms,
                bootstrap_timeout_ms=bootstrap_timeout_ms,
                connect_timeout_ms=connect_timeout_ms,
            )
        )
        self._calls = AdminCalls(request_timeout_ms, monotonic_ms, make_id, wall_ms)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # modules may be emptied by now
        loop = self._client.loop if hasattr(self, "_client") else None
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(self._client.end, closed_error())
            text = "an AsyncAdmin was not closed: use it in `async with`, or await its close()"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Give the connections back. Idempotent."""
        await self._client.close()

    # -- topics -----------------------------------------------------------------------------

    async def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replication_factor: int | None = None,
        config: Mapping[str, object] | None = None,
    ) -> CreatedTopic:
        """See `Admin.create_topic`."""
        return await self._run(
            self._calls.create_topic(name, partitions, replication_factor, config)
        )

    async def list_topics(self) -> list[str]:
        """See `Admin.list_topics`."""
        return await self._run(self._calls.list_topics())

    async def describe_topic(self, name: str) -> TopicInfo:
        """See `Admin.describe_topic`."""
        return await self._run(self._calls.describe_topic(name))

    async def alter_topic(self, name: str, config: Mapping[str, object]) -> None:
        """See `Admin.alter_topic`."""
        await self._run(self._calls.alter_topic(name, config))

    async def delete_topic(self, name: str) -> None:
        """See `Admin.delete_topic`."""
        await self._run(self._calls.delete_topic(name))

    async def add_partitions(self, name: str, total: int) -> None:
        """See `Admin.add_partitions`."""
        await self._run(self._calls.add_partitions(name, total))

    async def delete_records(self, topic: str, partition: int, before_offset: int) -> int:
        """See `Admin.delete_records`."""
        return await self._run(self._calls.delete_records(topic, partition, before_offset))

    async def transfer_leader(self, topic: str, partition: int, broker_id: int) -> None:
        """See `Admin.transfer_leader`."""
        await self._run(self._calls.transfer_leader(topic, partition, broker_id))

    async def digest_replica(
        self,
        topic: str,
        partition: int,
        broker_id: int,
        offset: int = -1,
        end_offset: int = 2**63 - 1,
        max_bytes: int = 1 << 20,
    ) -> DigestReplicaResponse:
        """See `Admin.digest_replica`."""
        return await self._run(
            self._calls.digest_replica(topic, partition, broker_id, offset, end_offset, max_bytes)
        )

    async def refetch_replica(self, topic: str, partition: int, broker_id: int) -> None:
        """See `Admin.refetch_replica`."""
        await self._run(self._calls.refetch_replica(topic, partition, broker_id))

    async def force_replica(
        self, topic: str, partition: int, broker_id: int, seen: DigestReplicaResponse, reason: str
    ) -> ForceReplicaResponse:
        """See `Admin.force_replica`."""
        return await self._run(self._calls.force_replica(topic, partition, broker_id, seen, reason))

    # -- brokers ----------------------------------------------------------------------------

    async def describe_cluster(self) -> ClusterInfo:
        """See `Admin.describe_cluster`."""
        return await self._run(self._calls.describe_cluster())

    async def cluster_status(self) -> ClusterStatus:
        """See `Admin.cluster_status`."""
        return await self._run(self._calls.cluster_status())

    async def make_plan(
        self, kind: str, broker_id: int, by: int | None = None, weight: int | None = None
    ) -> Plan:
        """See `Admin.make_plan`."""
        return await self._run(self._calls.make_plan(kind, broker_id, by, weight))

    async def apply_plan(self, plan_id: str, max_bytes_per_second: int | None = None) -> Plan:
        """See `Admin.apply_plan`."""
        return await self._run(self._calls.apply_plan(plan_id, max_bytes_per_second))

    async def cancel_plan(self, plan_id: str) -> Plan:
        """See `Admin.cancel_plan`."""
        return await self._run(self._calls.cancel_plan(plan_id))

    async def list_plans(self) -> list[Plan]:
        """See `Admin.list_plans`."""
        return await self._run(self._calls.list_plans())

    async def republish(self, broker: str | int) -> None:
        """See `Admin.republish`."""
        await self._run(self._calls.republish(broker))

    async def describe_broker(self, broker: str | int) -> DescribeBrokerResponse:
        """See `Admin.describe_broker`."""
        return await self._run(self._calls.describe_broker(broker))

    # -- groups -----------------------------------------------------------------------------

    async def list_groups(self) -> list[GroupListing]:
        """All consumer groups, sorted by id."""
        return await self._run(self._calls.list_groups())

    async def describe_group(self, group_id: str) -> GroupInfo:
        """Members, offsets, lag, settings and health of a group. Raises UnknownGroup."""
        return await self._run(self._calls.describe_group(group_id))

    async def alter_group(self, group_id: str, **settings: object) -> None:
        """Change settings of a group, by their names; `dead_letter_topic=None` turns it off.

        Raises:
            UnknownGroup, InvalidGroup: a value that no group can have; GroupNotEmpty:
            `group_mode` of a group with members; InvalidArgument: there is no such setting.
        """
        await self._run(self._calls.alter_group(group_id, settings))

    async def reset_group(
        self,
        group_id: str,
        topic: str,
        to: ResetTarget,
        *,
        force: bool = False,
        dry_run: bool = False,
    ) -> dict[int, int]:
        """See `Admin.reset_group`."""
        return await self._run(
            self._calls.reset_group(group_id, topic, to, force=force, dry_run=dry_run)
        )

    async def delete_group(self, group_id: str) -> None:
        """Forget a group without members, and its offsets. Raises UnknownGroup, GroupNotEmpty."""
        await self._run(self._calls.delete_group(group_id))

    # -- dead letters -----------------------------------------------------------------------

    async def list_dead_letters(
        self, topic: str, group_id: str, max_records: int | None = None, *, pending: bool = False
    ) -> list[DeadLetter]:
        """See `Admin.list_dead_letters`."""
        return await self._run(
            self._calls.list_dead_letters(topic, group_id, max_records, pending=pending)
        )

    async def count_dead_letters(self, topic: str, group_id: str, *, pending: bool = False) -> int:
        """See `Admin.count_dead_letters`."""
        return await self._run(self._calls.count_dead_letters(topic, group_id, pending=pending))

    async def purge_dead_letters(self, topic: str, group_id: str) -> int:
        """See `Admin.purge_dead_letters`."""
        return await self._run(self._calls.purge_dead_letters(topic, group_id))

    async def redrive(
        self,
        topic: str,
        group_id: str,
        *,
        match: Callable[[DeadLetter], object] | None = None,
        rate: float | None = None,
        dry_run: bool = False,
        on_progress: Callable[[int, int], object] | None = None,
    ) -> RedriveResult:
        """See `Admin.redrive`; the functions are called in the loop."""
        return await self._run(
            self._calls.redrive(
                topic,
                group_id,
                match=match,
                rate=rate,
                dry_run=dry_run,
                on_progress=on_progress,
            )
        )

    async def _run(self, call: Steps[T]) -> T:
        return await run(self._client, call)
