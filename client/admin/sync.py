"""`Admin`: topics, partitions and brokers, one blocking call each.

Owns the public shape of administration. What a call does is `admin_calls`'s, which `AsyncAdmin`
shares.

Invariants:
    AM1 Every public method is one call of `AdminCalls` under the same name, and nothing more.
    AM2 One that nobody refers to any more gives its connections and threads back.
"""

import os
import sys
import types
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Self, TypeVar

from ringlog.client.admin.groups import ResetTarget
from ringlog.client.admin.operations import AdminCalls
from ringlog.client.cluster_info import ClusterInfo, ClusterStatus, Plan
from ringlog.client.group_info import DeadLetter, GroupInfo, GroupListing, RedriveResult
from ringlog.client.network import operations
from ringlog.client.network.engine import wall_ms
from ringlog.client.network.io_thread import Client, monotonic_ms
from ringlog.client.protocol.messages import DescribeBrokerResponse
from ringlog.client.protocol.replicas import DigestReplicaResponse, ForceReplicaResponse
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses
from ringlog.client.runtime.no_copy import Uncopied
from ringlog.client.topic_info import CreatedTopic, TopicInfo

T = TypeVar("T")


class Admin(Uncopied):
    """Administration of a broker or cluster. Thread-safe; usable as a context manager."""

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
            request_timeout_ms: whole time of a call, retries included; 50 ms more for each
                partition of a topic that is made, grown or deleted.
            bootstrap_timeout_ms: time after which the first call gives up on finding a broker.
            connect_timeout_ms: time for one attempt to connect.

        Raises:
            InvalidArgument: an address or number that no client can use.
        """
        self._client = Client(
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
        if hasattr(self, "_client") and (client := self._client).is_running:
            # On its own thread, which waits for nobody: garbage is collected at any moment.
            client.post(lambda _now_ms: client.close())
            text = "an Admin was not closed: use it in `with`, or call close()"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Give the connections back. Idempotent."""
        self._client.close(timeout=5)

    # -- topics -----------------------------------------------------------------------------

    def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replication_factor: int | None = None,
        config: Mapping[str, object] | None = None,
    ) -> CreatedTopic:
        """Make a topic; returns once it is online, on every broker that holds a part of it.

        Args:
            name: 1 to 249 of `[A-Za-z0-9._-]`.
            partitions: how many.
            replication_factor: replicas of each partition, each on a broker of its own. None: 3,
                or as many as there are brokers where fewer are known, and refused while too few
                of the known ones are there; 1 with `storage=memory` or a `flush.policy` other than
                `majority`, which go with no more. 2 draws a warning: neither may be lost.
            config: topic settings, dotted as in Kafka, such as `retention.ms`.

        Raises:
            TopicExists, InvalidTopicName, InvalidConfig, InvalidPartitions,
            InvalidReplicationFactor: more than brokers are there; DeadlineExceeded,
            NoBrokerReachable.
        """
        return self._run(self._calls.create_topic(name, partitions, replication_factor, config))

    def list_topics(self) -> list[str]:
        """Names of all topics but internal ones, sorted."""
        return self._run(self._calls.list_topics())

    def describe_topic(self, name: str) -> TopicInfo:
        """Settings and partitions of a topic; each leader is asked for its own partitions.

        A partition whose leader does not answer has no numbers (-1), and `error` says why.

        Raises:
            UnknownTopic, DeadlineExceeded, NoBrokerReachable.
        """
        return self._run(self._calls.describe_topic(name))

    def alter_topic(self, name: str, config: Mapping[str, object]) -> None:
        """Change settings; None takes a setting back to its default.

        Raises:
            UnknownTopic, InvalidConfig.
        """
        self._run(self._calls.alter_topic(name, config))

    def delete_topic(self, name: str) -> None:
        """Delete a topic and its records. Raises UnknownTopic."""
        self._run(self._calls.delete_topic(name))

    def add_partitions(self, name: str, total: int) -> None:
        """Grow a topic to `total` partitions. Keys move: see the partitioners.

        Raises:
            UnknownTopic, InvalidPartitions: `total` is not larger than the present number.
        """
        self._run(self._calls.add_partitions(name, total))

    def delete_records(self, topic: str, partition: int, before_offset: int) -> int:
        """Drop the records below `before_offset` (exclusive end; -1: all that is committed).

        Returns:
            The log start offset in force, committed.

        Raises:
            UnknownTopic, UnknownPartition, OffsetOutOfRange;
            DeadlineExceeded: no leader knew in time what is committed;
            OutcomeUnknown: it may yet happen; brokers without space that it waits for are named.
        """
        return self._run(self._calls.delete_records(topic, partition, before_offset))

    def transfer_leader(self, topic: str, partition: int, broker_id: int) -> None:
        """Hand leadership of a partition to another broker; returns once that one leads.

        Raises:
            UnknownTopic, UnknownPartition; InvalidRequest: it holds no replica of the partition, is
                not there, or its replica has no vote yet or too few records;
            DiskFull: it has no space for records, and would refuse them;
            PartitionDamaged: its replica was damaged, and may not lead before it is whole again;
            LeaderNotAvailable: nobody leads it, and nobody was elected within three seconds;
            DeadlineExceeded, OutcomeUnknown: nobody took over in time.
        """
        self._run(self._calls.transfer_leader(topic, partition, broker_id))

    def digest_replica(
        self,
        topic: str,
        partition: int,
        broker_id: int,
        offset: int = -1,
        end_offset: int = 2**63 - 1,
        max_bytes: int = 1 << 20,
    ) -> DigestReplicaResponse:
        """Digest what one broker holds of a partition: equal replicas have equal digests.

        Args:
            topic: its name.
            partition: its number.
            broker_id: whose replica is read, whoever leads.
            offset: the batch that contains it is the first; -1: read nothing, tell the bounds.
            end_offset: where to stop (exclusive), at the high watermark at the latest.
            max_bytes: stop once so much was read; a broker may stop before.

        Raises:
            InvalidRequest: it holds no replica, or one that is to be fetched anew.
            PartitionDamaged, DeadlineExceeded.
        """
        return self._run(
            self._calls.digest_replica(topic, partition, broker_id, offset, end_offset, max_bytes)
        )

    def refetch_replica(self, topic: str, partition: int, broker_id: int) -> None:
        """Let a broker give its replica of a partition up and fetch it anew from the leader.

        Until it has caught up it does not vote.

        Raises:
            InvalidRequest: it is not there, leads the partition, holds no replica or fetches it
                anew already, or a majority without it does not hold all acknowledged records.
            LeaderNotAvailable: nobody leads; PartitionDamaged: it cannot know its votes any more.
        """
        self._run(self._calls.refetch_replica(topic, partition, broker_id))

    def force_replica(
        self, topic: str, partition: int, broker_id: int, seen: DigestReplicaResponse, reason: str
    ) -> ForceReplicaResponse:
        """UNSAFE: let a partition whose majority is lost for good go on from one replica.

        Whatever that one does not hold is lost, acknowledged or not. `ringlog cluster recover`
        compares the replicas that are left, and asks before it does this.

        Args:
            topic: its name.
            partition: its number.
            broker_id: who holds the replica.
            seen: what `digest_replica` told of it; another log since is refused.
            reason: kept in the broker's record of it.

        Raises:
            InvalidRequest: the partition has a leader, or the replica no log; OutcomeUnknown.
        """
        return self._run(self._calls.force_replica(topic, partition, broker_id, seen, reason))

    # -- brokers ----------------------------------------------------------------------------

    def describe_cluster(self) -> ClusterInfo:
        """Who is there."""
        return self._run(self._calls.describe_cluster())

    def cluster_status(self) -> ClusterStatus:
        """How one broker, whichever can be reached, sees the cluster, its registry and topics."""
        return self._run(self._calls.cluster_status())

    def make_plan(
        self, kind: str, broker_id: int, by: int | None = None, weight: int | None = None
    ) -> Plan:
        """Compute which replicas would move, and keep that as a plan. Nothing moves.

        After a lost answer it is tried again, and may then be kept twice.

        Args:
            kind: `join`, `decommission`, `replace` or `weight`.
            broker_id: who joins, leaves, is replaced or weighed anew.
            by: `replace` only: who takes over.
            weight: `weight` only: the new one; 1 is usual.

        Raises:
            NeedsCluster: the broker stands alone; RegistryUnavailable, RegistryLost,
            InvalidRequest: no such broker, or not as the kind wants it.
        """
        return self._run(self._calls.make_plan(kind, broker_id, by, weight))

    def list_plans(self) -> list[Plan]:
        """Plans that were kept, the newest first. Raises NeedsCluster, RegistryUnavailable."""
        return self._run(self._calls.list_plans())

    def apply_plan(self, plan_id: str, max_bytes_per_second: int | None = None) -> Plan:
        """Let the cluster carry a plan out; returns once that is kept, long before it is done.

        `list_plans` tells how far it is. It goes on whoever dies meanwhile, the controller too.
        For a plan that runs or is being taken back this changes the speed.

        Args:
            plan_id: of a plan that `make_plan` has made.
            max_bytes_per_second: most that one broker sends to new replicas, at least 65,536; None:
                what that broker is set to (`replica_copy_bytes_per_second`).

        Raises:
            InvalidRequest: there is no such plan, it has ended or no longer fits, another one runs,
            a broker that is to take something is away, or a topic cannot be moved.
            NeedsCluster, RegistryUnavailable.
        """
        return self._run(self._calls.apply_plan(plan_id, max_bytes_per_second))

    def cancel_plan(self, plan_id: str) -> Plan:
        """End a plan. Returns once that is kept; `list_plans` tells when all has come to rest.

        What has been moved stays. What moves goes back, but for partitions that an old replica has
        left already: those go on to their end.

        Raises:
            InvalidRequest: there is no such plan, or it is done.
            NeedsCluster, RegistryUnavailable.
        """
        return self._run(self._calls.cancel_plan(plan_id))

    def republish(self, broker: str | int) -> None:
        """Let one broker write what it knows into a registry that was wiped or put back.

        Args:
            broker: an address `host:port`, dialled once and exactly, or a broker id.

        Raises:
            NeedsCluster: it stands alone; RegistryUnavailable; RegistryLost: what the registry
            holds is another cluster's, or newer; NoBrokerReachable; InvalidRequest: no broker that
            is there has this id.
        """
        self._run(self._calls.republish(broker))

    def describe_broker(self, broker: str | int) -> DescribeBrokerResponse:
        """What one broker says of itself, for `ringlog doctor`.

        Args:
            broker: an address `host:port`, dialled once and exactly, or a broker id.

        Raises:
            NoBrokerReachable: with the reason; UnsupportedVersion; InvalidRequest: no such broker.
        """
        return self._run(self._calls.describe_broker(broker))

    # -- groups -----------------------------------------------------------------------------

    def list_groups(self) -> list[GroupListing]:
        """All consumer groups, sorted by id."""
        return self._run(self._calls.list_groups())

    def describe_group(self, group_id: str) -> GroupInfo:
        """Members, offsets, lag, settings and health of a group. Raises UnknownGroup."""
        return self._run(self._calls.describe_group(group_id))

    def alter_group(self, group_id: str, **settings: object) -> None:
        """Change settings of a group, by their names; `dead_letter_topic=None` turns it off.

        Raises:
            UnknownGroup, InvalidGroup: a value that no group can have; GroupNotEmpty:
            `group_mode` of a group with members; InvalidArgument: there is no such setting.
        """
        self._run(self._calls.alter_group(group_id, **settings))

    def reset_group(
        self,
        group_id: str,
        topic: str,
        to: ResetTarget,
        *,
        force: bool = False,
        dry_run: bool = False,
    ) -> dict[int, int]:
        """Let a group go on elsewhere in a topic: what it had settled there is forgotten.

        Args:
            group_id: the group, which has no members, or with `force` may have some: they go on
                from there within a heartbeat.
            topic: its name. In one that the group never read this sets where it will begin, and
                a warning in the log says so.
            to: `earliest`, `latest`, a time (the first record at or after it, else the end), or an
                offset by partition; partitions left out stay where they are. A time is a
                `datetime`, or ms since 1970; before 1974 only the former or 0, for such a number
                is rather seconds or an offset.
            force: also while the group has members. In mode `shared` what they acknowledge just
                then may not come again.
            dry_run: only look where it would go on, whether or not it has members.

        Returns:
            The offset each partition goes on at.

        Raises:
            UnknownGroup, UnknownTopic, UnknownPartition, GroupNotEmpty, InvalidArgument,
            OutcomeUnknown.
            OffsetOutOfRange: an offset behind the end; records to come would be passed over.
        """
        return self._run(self._calls.reset_group(group_id, topic, to, force=force, dry_run=dry_run))

    def delete_group(self, group_id: str) -> None:
        """Forget a group without members, and its offsets. Raises UnknownGroup, GroupNotEmpty."""
        self._run(self._calls.delete_group(group_id))

    # -- dead letters -----------------------------------------------------------------------

    def list_dead_letters(
        self, topic: str, group_id: str, max_records: int | None = None, *, pending: bool = False
    ) -> list[DeadLetter]:
        """Dead letters of a topic and a group, the oldest first, in whatever topics they lie.

        Those that a redrive brought back are among them, and say so (`redriven`), until a purge.

        Args:
            topic: where the records failed.
            group_id: the group that could not process them.
            max_records: no more than so many; None: 500, and the log warns if there are more.
            pending: only those that no redrive has brought back.

        Raises:
            UnknownTopic, UnknownGroup: and there are no letters of it either.
            InvalidArgument: the group has never read the topic, as when that is the dead-letter
                topic itself.
        """
        return self._run(
            self._calls.list_dead_letters(topic, group_id, max_records, pending=pending)
        )

    def count_dead_letters(self, topic: str, group_id: str, *, pending: bool = False) -> int:
        """How many `list_dead_letters` would give without a limit. Raises as that does."""
        return self._run(self._calls.count_dead_letters(topic, group_id, pending=pending))

    def purge_dead_letters(self, topic: str, group_id: str) -> int:
        """Remove the dead letters of a topic and a group, brought back or not; returns how many.

        Raises:
            UnknownTopic, UnknownGroup, InvalidArgument: as `list_dead_letters`.
        """
        return self._run(self._calls.purge_dead_letters(topic, group_id))

    def redrive(
        self,
        topic: str,
        group_id: str,
        *,
        match: Callable[[DeadLetter], object] | None = None,
        rate: float | None = None,
        dry_run: bool = False,
        on_progress: Callable[[int, int], object] | None = None,
    ) -> RedriveResult:
        """Send dead letters back to the topic and partition they failed in, each of them once.

        Every group that reads the topic gets them. It ends with the letters that were there when
        it began. A record that fails again is a new letter, with a count in its headers
        (`ringlog.redrive.count`). Which letters were brought back is kept in a group of its own,
        `<group_id>.redrive`: what was left out, or interrupted, goes on with the next run. A letter
        that the topic cannot take stays where it is; the result says why, and what to do.

        Partitions without a leader, of the topic or of its dead letters, are waited for until the
        deadline. The others are done all the same; then the error of such a partition is raised,
        and says how many records went back and which partitions are left for the next run.

        Args:
            topic: where the records failed.
            group_id: the group that could not process them.
            match: which letters; None: all. It is called with each `DeadLetter`, and has 25 s.
            rate: records a second at most; None: as fast as they go.
            dry_run: look and count only.
            on_progress: called with (letters looked at, letters in all).

        Raises:
            UnknownTopic, UnknownGroup, InvalidArgument: as `list_dead_letters`; GroupTaken:
            another redrive is under way, or was killed less than 30 s ago; OutcomeUnknown: run it
            again with the same arguments; what `match` raises.
        """
        return self._run(
            self._calls.redrive(
                topic,
                group_id,
                match=match,
                rate=rate,
                dry_run=dry_run,
                on_progress=on_progress,
            )
        )

    def _run(self, call: operations.Steps[T]) -> T:
        return operations.run(self._client, None, call)


def make_id() -> bytes:
    """By which a broker knows a request that is repeated."""
    return os.urandom(16)
