"""Connects the parts of tiered storage on a broker, and reports their problems."""

from collections import Counter
from collections.abc import Iterator

from ringlog.broker.cluster.context import Context
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.tiering.access import HistoryAccess
from ringlog.broker.tiering.local_retention import Backlog, LocalRetention, unfinished_deletion
from ringlog.broker.tiering.reads import HistoryReads
from ringlog.broker.tiering.searches import HistorySearches
from ringlog.client.errors import some_of
from ringlog.client.protocol.backup import OVERDUE_INTERVALS
from ringlog.client.protocol.health import STUCK, Problem, problem

MIN_OVERDUE_MS = 10_000


class Tiering:
    """Tiered storage for the partitions that this broker leads. Reactor thread only."""

    def __init__(self, context: Context, partitions: PartitionManager) -> None:
        self._context = context
        self._partitions = partitions
        self._access = access = HistoryAccess(context)
        self.reads = HistoryReads(context, partitions, access)
        self.searches = HistorySearches(context.runtime, access)
        self.retention = LocalRetention(context, partitions, access)
        partitions.on_history = self._on_history
        partitions.blocked_in_history = self.reads.blocked

    def on_term(self, partition: Partition) -> None:
        """Release what a closed partition has used."""
        if partition.closed_by is not None and (record := partition.settings.history) is not None:
            self.retention.check(partition)
            self._access.forget(partition.topic_uuid, record.id)

    def _on_history(self, partition: Partition) -> None:
        self._partitions.on_ends(partition)  # its first offset may have moved
        self.retention.check(partition)

    def problems(self) -> Iterator[Problem]:
        """Yield what keeps this broker from reading histories or from deleting segments."""
        me = self._context.broker_id
        topics = () if self._context.store else self._partitions.topics.values()
        if names := sorted(one.name for one in topics if one.settings.history and one.slots):
            text = (
                f"broker {me} has no object_store, but a store has the only copy of the old "
                f"records of {some_of(names)}; give every broker that setting"
            )
            yield Problem("tiering", STUCK, text, me, "", -1)  # no retry can read those records
        if trouble := next(self._access.troubles(), None):
            text = f"broker {me} cannot read old records from the object store: {trouble}"
            yield problem("tiering", text, broker_id=me)
        sizes = Counter[str]()
        causes = {}
        for partition, backlog in list(self.retention.backlogs.items()):
            if not (size_bytes := self.retention.waiting_bytes(partition)):
                del self.retention.backlogs[partition]
                continue
            sizes[partition.key.topic] += size_bytes
            if cause := self._obstacle(partition, backlog):
                causes[partition.key.topic] = cause
        for topic, cause in causes.items():
            text = (
                f"{sizes[topic]:,} bytes of topic {topic} wait on the disk of broker {me}, past "
                f"their local retention: {cause}; see ringlog backup status"
            )
            yield problem("tiering", text, broker_id=me, topic=topic)

    def _obstacle(self, partition: Partition, backlog: Backlog) -> str:
        context, record = self._context, partition.settings.history
        overdue_ms = max(MIN_OVERDUE_MS, OVERDUE_INTERVALS * context.config.backup_interval_ms)
        if backlog.failure or self.retention.waited_ms(partition) < overdue_ms:
            return backlog.failure
        if before := unfinished_deletion(partition):
            return (
                f"deleting the records of {partition.key} below offset {before} was interrupted; "
                "check that they may go, and repeat it with ringlog topic delete-records"
            )
        if record is not None and record.stage == "published":
            return "a broker with a replica has not yet seen the topic's history in the registry"
        if self.retention.is_comparing(partition):
            return "they are uploaded, but reading them back from the store is behind"
        return "they have not been uploaded and read back"
