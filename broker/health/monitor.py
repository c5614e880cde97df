"""Looks for the problems that only this broker can see, and publishes them about once a second.

To add one, give it a kind in `client.protocol.health` and yield it from `_find`. The status,
`doctor`, the console, the metrics and the alerts of every broker then show it.
"""

import logging
from collections.abc import Callable, Hashable, Iterator, Mapping
from itertools import islice

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.config.tls import expiry_warning
from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.health import group_health
from ringlog.broker.groups.retention_holds import RetentionHolds
from ringlog.broker.health.disk_watch import DiskWatch
from ringlog.broker.health.overload import OverloadRules, overload_as_cause, overload_problem
from ringlog.broker.health.progress import LeaderProgress
from ringlog.broker.health.reports import ProblemReports
from ringlog.broker.health.restores import restore_problems
from ringlog.broker.peers.gossip import Link
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.broker.runtime.interface import Timer
from ringlog.broker.scheduled.service import ScheduleService
from ringlog.broker.tiering.service import Tiering
from ringlog.broker.wording import some_partitions
from ringlog.client.protocol.health import Problem, broken_link, problem
from ringlog.client.protocol.mirror import DIFFERS
from ringlog.client.protocol.transactions import BLOCKED_HINT

INTERVAL_MS = 1_000
SLICE = 200
"""The number of replicas or groups after which a pass pauses, so that requests are served."""
PAUSE_MS = 10

STUCK_MS = 10_000
"""Work that has waited this long is stuck. A failover takes less."""
LINK_DOWN_MS = 2_000
"""A link that is down for less than this, as while a broker stops, is not reported."""
INDEX_WAIT_MS = 1_000
"""An index of scheduled records that is built faster than this is not reported."""
GROUP_PASSES = 5
"""Groups that were not stuck are checked only in one of this many passes."""

IMMEDIATE_KINDS = frozenset(
    {
        "mirror",
        "backup",
        "backup_ended",
        "backup_shared",
        "restore_running",
        "restore_stopped",
        "missing_topic",
        "certificate",
    }
)
"""The kinds that `immediate_problems` finds."""

_log = logging.getLogger(__name__)


def immediate_problems(context: Context, site: SiteGuard) -> Iterator[Problem]:
    """Yield those of this broker's problems that need no observation over time."""
    now_ms = context.runtime.now_ms()
    for text in site.differences()[1]:
        yield problem("mirror", DIFFERS + text)
    for text in context.backup.warnings(now_ms, context.config.backup_interval_ms):
        yield problem("backup_ended" if context.backup.may_be_off else "backup", text)
    if context.backup.sharing:
        yield problem("backup_shared", context.backup.sharing)
    yield from restore_problems(context)
    for text in context.missing_topics.warnings(context.registry.view().topics):
        yield problem("missing_topic", text)
    me = context.broker_id
    for setting, expires_ms in list(context.certificate_expiry.items()):
        if text := expiry_warning(setting, expires_ms, now_ms):
            yield problem("certificate", f"broker {me}: {text}", broker_id=me)


class HealthMonitor:
    """Checks the work that this broker leads or coordinates. Reactor thread only."""

    def __init__(
        self,
        context: Context,
        cluster: Cluster,
        partitions: PartitionManager,
        *,
        disk: DiskWatch,
        site: SiteGuard,
        schedules: ScheduleService,
        tiering: Tiering,
        holds: RetentionHolds,
        coordinators: Callable[[], Mapping[int, CoordinatorContext]],
    ) -> None:
        self.reports = ProblemReports(cluster.gossip, context.broker_id)
        self.load = OverloadRules()
        self._context = context
        self._runtime = context.runtime
        self._cluster = cluster
        self._partitions = partitions
        self._disk = disk
        self._site = site
        self._schedules = schedules
        self._tiering = tiering
        self._holds = holds
        self._coordinators = coordinators
        self._progress: dict[ReplicaSlot, LeaderProgress] = {}
        self._since_ms: dict[Hashable, int] = {}
        """When each condition of the running pass was first seen."""
        self._previous_since_ms: dict[Hashable, int] = {}
        self._passes = 0
        self._timer: Timer | None = None

    def start(self) -> None:
        """Schedule the first pass."""
        self._schedule(INTERVAL_MS, self._find(), [])

    def stop(self) -> None:
        """Stop checking."""
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(
        self, delay_ms: int, steps: Iterator[Problem | None], found: list[Problem]
    ) -> None:
        def run_slice() -> None:
            results = list(islice(steps, SLICE))
            found.extend(filter(None, results))
            if len(results) == SLICE:
                self._schedule(PAUSE_MS, steps, found)
            else:
                self.reports.publish(found)
                self._schedule(INTERVAL_MS, self._find(), [])

        self._timer = self._runtime.call_at(self._runtime.monotonic_ms() + delay_ms, run_slice)

    def _find(self) -> Iterator[Problem | None]:
        """Make one pass. Anything can change at a `yield`, so each check iterates over copies."""
        self._passes += 1
        self._previous_since_ms = self._since_ms
        self._since_ms = {}
        yield from self._disk.check()
        yield from self._overload()
        yield from self._replication()
        yield from self._groups()
        yield from self._links()
        yield from self._scheduled_records()
        yield from self._transactions()
        yield from self._tiering.problems()
        yield from self._holds.problems()
        yield from self._moves()
        yield from self._lease()
        yield from immediate_problems(self._context, self._site)

    def _has_lasted(self, condition: Hashable, duration_ms: int) -> bool:
        """Note that a condition holds, and return True if it has in every pass for this long."""
        now_ms = self._runtime.monotonic_ms()
        self._since_ms[condition] = self._previous_since_ms.get(condition, now_ms)
        return now_ms - self._since_ms[condition] >= duration_ms

    def _overload(self) -> Iterator[Problem]:
        was_overloaded = self.load.is_overloaded
        self.load.observe(self._context.behind_ms(), self._runtime.monotonic_ms())
        if self.load.is_overloaded:
            found = overload_problem(self._context.broker_id)
            if not was_overloaded:
                _log.warning("%s", found.text)
            yield found
        elif was_overloaded:
            _log.info("this broker is no longer overloaded")

    def _replication(self) -> Iterator[Problem | None]:
        """Announce the lagging followers of each partition, and report stalled commits."""
        before = self._progress
        self._progress = {}
        stalled = []
        involved: set[int] = set()
        # Idle partitions must cost nothing. One with an open question stays on the list.
        active = self._partitions.active
        slots = list(active)
        active.clear()
        for slot in slots:
            yield None
            partition = slot.partition
            if partition is None or partition.closed_by is not None:
                continue
            if not partition.is_leader:
                self._copy_lagging(slot, partition)
                if slot.lagging:
                    active[slot] = None
                continue
            progress = before.get(slot)
            if progress is None or progress.epoch != partition.leader_epoch:
                progress = LeaderProgress(partition.leader_epoch)
            self._progress[slot] = progress
            now_ms = self._runtime.monotonic_ms()
            lagging = progress.lagging(slot, partition, now_ms)
            if lagging != slot.lagging:
                slot.lagging = lagging
                self._partitions.on_state_change(partition)
            if progress.stalled_ms(partition, now_ms) >= STUCK_MS:
                stalled.append(str(partition.key))
                involved.update(slot.replicas)
            if progress.is_waiting:
                active[slot] = None
        if stalled:
            yield self._stalled_commits(stalled, involved)

    def _stalled_commits(self, names: list[str], brokers: set[int]) -> Problem:
        me = self._context.broker_id
        advice = "check the replicas' brokers, disks and links"
        if all(map(self._cluster.routing.is_connected, brokers)):
            advice = overload_as_cause(self.reports.overloaded(brokers)) or advice
        text = (
            f"writes have waited for over {STUCK_MS // 1000} s in {some_partitions(names)}: "
            f"no majority stores what broker {me} appends; {advice}"
        )
        return problem("commits_stalled", text, broker_id=me)

    def _copy_lagging(self, slot: ReplicaSlot, partition: Partition) -> None:
        """Remember the leader's verdict, so that a failover does not hide a lagging replica."""
        gossip = self._cluster.gossip
        number = partition.key.partition
        if (leader := gossip.leader_of(partition.topic_uuid, number)) is not None:
            lagging = gossip.states_of(partition.topic_uuid)[number][leader.broker_id].lagging
            slot.lagging = lagging and tuple(b for b in lagging if b != self._context.broker_id)

    def _groups(self) -> Iterator[Problem | None]:
        checks_all = self._passes % GROUP_PASSES == 0
        for coordinator in list(self._coordinators().values()):
            for group_id in coordinator.groups.unpacked():
                condition = ("group", group_id)
                if not checks_all and condition not in self._previous_since_ms:
                    continue
                yield None
                group = coordinator.groups.outline(group_id)
                if coordinator.is_dropped or group is None or not len(group.membership):
                    continue
                # A consumer may well start before its topic is created.
                topics = coordinator.topics()
                subscribed = [name for name in group.membership.subscribed() if name in topics]
                health = group_health(group_id, group, coordinator, subscribed)
                if health.state == "stuck" and self._has_lasted(condition, STUCK_MS):
                    text = f"group {group_id!r} is stuck: {health.why}; {health.hint}"
                    yield problem("group_stuck", text)

    def _links(self) -> Iterator[Problem]:
        for broker in self._cluster.routing.brokers():
            link = self._cluster.gossip.link(broker)
            if link is Link.UP:
                continue
            if self._has_lasted(("link", broker.broker_id), LINK_DOWN_MS) and link is Link.BROKEN:
                yield broken_link(self._context.broker_id, broker.broker_id)

    def _scheduled_records(self) -> Iterator[Problem]:
        for scheduler in filter(None, list(self._schedules.schedulers.values())):
            indexing = ("index", scheduler.topic)
            if scheduler.waits_for_index and self._has_lasted(indexing, INDEX_WAIT_MS):
                text = (
                    f"any due scheduled records of topic {scheduler.topic} wait while broker "
                    f"{self._context.broker_id} builds their index; delivery then resumes "
                    "by itself"
                )
                yield problem("scheduled_indexing", text, topic=scheduler.topic)
            # A record may be scheduled for a time in the past, so lateness alone proves nothing.
            is_late = scheduler.is_closed or scheduler.lateness_ms() >= INTERVAL_MS
            if is_late and self._has_lasted(("scheduled", scheduler.topic), STUCK_MS):
                text = (
                    f"scheduled records of topic {scheduler.topic} have been overdue for over "
                    f"{STUCK_MS // 1000} s; check that its partitions accept records, and read "
                    f"the log of broker {self._context.broker_id}"
                )
                yield problem("scheduled_late", text, topic=scheduler.topic)

    def _transactions(self) -> Iterator[Problem]:
        held: dict[tuple[str, str], list[str]] = {}
        for partition, (offset, transaction, is_writing) in self._partitions.blocked.items():
            if partition.closed_by is None and partition.stable_end == offset:
                key = ("transaction", partition, offset)
                is_stuck = not is_writing and self._has_lasted(key, STUCK_MS)
                kind = "transaction_stuck" if is_stuck else "transaction_open"
                held.setdefault((kind, transaction), []).append(str(partition.key))
        for (kind, transaction), names in held.items():
            text = f"{transaction} holds up the readers of {some_partitions(names)}; {BLOCKED_HINT}"
            yield problem(kind, text)

    def _moves(self) -> Iterator[Problem]:
        cluster = self._cluster
        registry = self._context.registry
        if not cluster.controller.is_active:
            return
        if cluster.balancer.decision.is_stuck:
            yield problem("moves_blocked", f"healing is stuck: {cluster.balancer.decision.text}")
        if cluster.reassigner.plan is not None:
            moves = cluster.moves.progress(registry.view(), registry.membership())
            is_blocked = any(one.obstacle is not None for one in moves.values())
            if is_blocked and self._has_lasted("moves", STUCK_MS):
                text = "a replica move makes no progress; ringlog cluster status gives the reason"
                yield problem("moves_blocked", text)

    def _lease(self) -> Iterator[Problem]:
        site = self._site.current()
        lacks_lease = site is not None and site.role == "primary" and not self._site.is_writable
        if lacks_lease and self._has_lasted("lease", STUCK_MS):
            me = self._context.broker_id
            text = f"broker {me} refuses writes without the site's lease; see ringlog mirror status"
            yield problem("site_lease", text, broker_id=me)
