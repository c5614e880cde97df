"""Stops the writes of a primary and copies what is left, as the first step of a promotion.

A planned switch stops the source only when the target has nearly caught up, and gives up if any
partition cannot be copied. A forced one stops the source at once, and copies whatever it can.

A stopped source aborts its open transactions. The drain waits until they, and those that were
committing, have ended in all partitions and groups.
"""

from contextlib import suppress

from ringlog.client.errors import MirrorConflict, RinglogError
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.protocol.mirror import Lineage, Site, lineage_of
from ringlog.registry.history import is_tiered
from ringlog.services.mirror.comparison import Prefix, compare, divergences
from ringlog.services.mirror.lineages import check_room
from ringlog.services.mirror.replication import Progress, Replication
from ringlog.services.mirror.sites import (
    Key,
    MirrorRefused,
    Problems,
    SiteClient,
    Survey,
    log,
    wait_for,
)
from ringlog.services.mirror.topics import set_lineage
from ringlog.storage.shell import quote


def _has_transactions(here: Survey) -> bool:
    return any(row.has_transactions for row in here.partitions.values())


class Drain:
    """One attempt to drain `source`. The attributes say how far it got, also after an error."""

    def __init__(self, source: SiteClient, target: SiteClient, *, force: bool) -> None:
        self.source, self._target, self._force = source, target, force
        self._same: dict[Key, bool] = {}
        self.stopped: Site | None = None
        """The source's site record, once it has stopped accepting writes."""
        self.progress: Progress | None = None
        """The result of the last step."""
        self.left_behind: list[str] = []
        """Why some topics or partitions cannot be copied."""
        self.is_done = False
        """Whether everything else has been copied."""

    def run(self, here: Survey, timeout_ms: int) -> None:
        """Drain the source, surveyed as `here`. Unless forced, a failure lets it write again."""
        until_ms = monotonic_ms() + timeout_ms
        with Replication(self.source, self._target, Problems()) as replication:
            replication.reconciler.is_draining = True
            replication.reconciler.tombstones.may_copy_anew = not self._force
            try:
                if not self._force:
                    progress = self._catch_up(replication, until_ms)
                    here = progress.here
                    check_room(self._target, progress.there)
                    check_room(self.source, here)
                self.stopped = self.source.alter(here.record, role="switching")
                self._catch_up(replication, until_ms)
                self.is_done = True
            except MirrorConflict:
                raise
            except BaseException:
                if self.stopped is not None and not self._force:
                    self._resume(self.stopped)
                raise

    def _catch_up(self, replication: Replication, until_ms: int) -> Progress:
        """Copy until the target has what the source had, or all of it if the source is stopped."""
        goal: Survey | None = None
        is_final, was_stopped = self.stopped is not None, False

        def step() -> Progress | None:
            nonlocal goal, was_stopped
            replication.groups.read()
            is_held = any(replication.groups.transactional.values())
            is_unknown = replication.groups.error is not None
            here, there = self.source.survey(), self._target.survey()
            role = "switching" if is_final else here.record.role
            if (here.record.role, there.record.role) != (role, "standby") or role == "standby":
                raise MirrorConflict("another promotion has changed the roles of the sites")
            progress = self.progress = replication.step(here, there)
            self._compare(progress)
            self.left_behind = [*progress.plan.problems.values(), *divergences(self._same).values()]
            if self.left_behind and not self._force:
                raise MirrorRefused(
                    "; ".join(self.left_behind),
                    hint="promote with --force to switch anyway, and leave on the source what "
                    "cannot be copied",
                )
            if progress.reconciled.missing_rights and not self._force:
                raise MirrorRefused(
                    "; ".join(progress.reconciled.missing_rights),
                    hint="add them there, or copy them with ringlog mirror run --copy-access, or "
                    "switch without them with --force",
                )
            if is_final or goal is None or goal.partitions.keys() != here.partitions.keys():
                goal = here
            is_stopped = is_final and self._stop_refused_topics(progress) and here.is_settled
            # Until every broker has stopped, a group can join a transaction after it was read.
            may_be_held = (is_unknown or not was_stopped) and _has_transactions(here)
            was_stopped, is_final_state = is_stopped, is_stopped and not (is_held or may_be_held)
            is_done = self._has_copied(progress, goal) and (is_final_state or not is_final)
            return progress if is_done and (self._force or progress.reconciled.is_done) else None

        return wait_for("the target to catch up with the source", step, until_ms)

    def _compare(self, progress: Progress) -> None:
        """Compare each partition once. From then on, the copier keeps equal logs equal."""
        prefixes = [
            Prefix(route.source, route.target, number, row.high_watermark)
            for route in progress.plan.routes
            for number in range(route.source.partitions)
            if (key := (route.source.name, number)) not in self._same
            and (row := progress.there.partitions.get(key))
        ]
        self._same |= compare(self.source, self._target, prefixes)

    def _has_copied(self, progress: Progress, goal: Survey) -> bool:
        """Return True if every partition that can be copied has what it had in survey `goal`."""
        copied, routes = progress.there.partitions, progress.plan.routes
        keys = [(r.source.name, n) for r in routes for n in range(r.source.partitions)]
        return progress.plan.is_complete and all(
            key in self._same
            and key in copied
            and key in goal.partitions
            and copied[key].high_watermark >= goal.partitions[key].high_watermark
            for key in keys
            if self._same.get(key, True)
        )

    def _stop_refused_topics(self, progress: Progress) -> bool:
        """Mark the topics that have no copy, so that they are read-only like the others.

        A tiered topic cannot be marked, and stays writable.

        Returns:
            True if all of them were marked already.
        """
        site, topics = progress.here.record, progress.here.topics
        marks = [
            set_lineage(site, topic, Lineage(topic.topic_uuid.hex(), site.epoch))
            for topic in (topics[name] for name in progress.plan.problems if name in topics)
            if lineage_of(topic.config) is None and not is_tiered(topic.config)
        ]
        self.source.change_topics(marks)  # after an error, the next step tries again
        return not marks

    def _resume(self, stopped: Site) -> None:
        with suppress(RinglogError):
            theirs = self._target.survey().record
            if (theirs.role, theirs.epoch) == ("standby", stopped.epoch):
                self._target.alter(theirs)  # fails a promotion that relies on the stopped source
                self.source.alter(stopped, role="primary")
                return
        log.warning(
            "the source stays read-only; promote the target again, or make the source writable "
            "with ringlog mirror promote --force --target %s",
            quote(self.source.servers),
        )
