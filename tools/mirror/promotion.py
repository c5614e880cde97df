"""Makes a standby the primary, in a planned switch or without the old primary.

1. If the source responds, it stops accepting writes, and its remaining records are copied.
2. The target stops accepting copies, which fixes its end offsets. Group progress is copied once
   more, and the end offsets are recorded in each topic's lineage.
3. The arbiter, if there is one, learns of the new primary.
4. The target becomes the primary in the next epoch, and a source that responds becomes its standby.

Only the last step makes anything writable, so an interrupted promotion can simply be repeated.
"""

import threading
from contextlib import closing, suppress
from typing import NamedTuple

from msgspec import structs

from ringlog.client.errors import MirrorConflict, RinglogError, reworded
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.protocol.mirror import Promotion, Site
from ringlog.registry.errors import RegistryError
from ringlog.registry.zookeeper.arbiter import Arbiter, Primary
from ringlog.registry.zookeeper.connection import LinkLost
from ringlog.tools.mirror.groups import GroupCopier
from ringlog.tools.mirror.pairing import Options, check_pair, join
from ringlog.tools.mirror.records import Route
from ringlog.tools.mirror.replication import Progress, Replication
from ringlog.tools.mirror.sites import (
    SURVEY_TIMEOUT_MS,
    MirrorRefused,
    Problems,
    SiteClient,
    Survey,
    log,
    wait_for,
)
from ringlog.tools.mirror.topics import set_lineage

ATTEMPTS = 5
"""How often a promotion starts again because a running mirror changed a site record."""


class Promoted(NamedTuple):
    """The outcome of a promotion."""

    copied: Survey
    """The target just before it became writable."""
    site: Site
    is_drained: bool
    """Whether the source was stopped and all of its records were copied."""


class Promoter:
    """Promotes one site. `source` is None if the site has no primary to take over from."""

    def __init__(
        self,
        source: SiteClient | None,
        target: SiteClient,
        *,
        force: bool = False,
        is_automatic: bool = False,
        timeout_ms: int = 60_000,
        contact_ms: int = SURVEY_TIMEOUT_MS,
    ) -> None:
        """Prepare the promotion.

        Args:
            source: The primary.
            target: The site to promote.
            force: Continue if the source cannot be drained.
            is_automatic: The arbiter has chosen the target, and the source's leases have expired.
                That replaces `force` for as long as the target may take over.
            timeout_ms: The time allowed for draining the source.
            contact_ms: The time after which the source counts as unreachable.
        """
        self._source, self._target = source, target
        self._force, self._is_automatic = force, is_automatic
        self._timeout_ms, self._contact_ms = timeout_ms, contact_ms
        self.caught_up_ms = 0
        """The monotonic time at which the target's logs were final."""

    def promote(self) -> Promoted | None:
        """Promote the target. Return None if it is the primary already, unless forced."""
        for _ in range(ATTEMPTS - 1):
            with suppress(MirrorConflict):
                return self._attempt()
        return self._attempt()

    def _attempt(self) -> Promoted | None:
        source, target, drained = self._source, self._target, None
        there = target.survey()
        site = there.record
        if site.role == "primary" and not self._force:
            return None
        if site.role != "primary":
            try:
                drained = self._drain(there)
                site = drained.there.record
            except MirrorConflict:
                raise
            except RinglogError as error:
                site = target.survey().record
                if site.role == "primary":
                    return None
                if not self._may_force(site):
                    raise
                log.warning("promoting without the source: %s", error.cause)
        site, epoch = target.alter(site, role="switching"), site.epoch + 1
        there = target.settled(site)
        self.caught_up_ms = monotonic_ms()
        if source is not None and drained is not None:
            self._copy_groups(source, drained, there)
        self._record_ends(there, epoch)
        if site.arbiter:
            self._tell_arbiter(
                site, Primary(there.cluster_id, epoch), is_drained=drained is not None
            )
        site = target.alter(
            site, role="primary", epoch=epoch, peer="", needs_lease=False, may_take_over=False
        )
        if source is not None and drained is not None:
            self._demote(source)
        return Promoted(there, site, drained is not None)

    def _may_force(self, site: Site) -> bool:
        return self._force or (self._is_automatic and site.may_take_over)

    def _drain(self, there: Survey) -> Progress:
        """Stop the source's writes and copy what is left. On failure, let it write again."""
        source, target = self._source, self._target
        here = self._contact_source()
        assert source is not None
        if there.record.epoch > here.record.epoch:
            raise MirrorRefused(f"the site at {source.servers} is not the target's primary")
        check_pair(here, there)
        if there.record.epoch < here.record.epoch or not here.record.peer:
            join(source, target, here, there, Options())
            raise MirrorConflict("the sites had to be paired first", hint="try again")
        # Both records are written even if they have these roles, to fail a concurrent promotion.
        target.alter(there.record, role="standby")
        until_ms, stopped = monotonic_ms() + self._timeout_ms, None
        with Replication(source, target, Problems()) as replication:
            try:
                here = self._catch_up(replication, until_ms, is_final=False).here
                stopped = source.alter(here.record, role="switching")
                return self._catch_up(replication, until_ms, is_final=True)
            except MirrorConflict:
                raise
            except BaseException:
                if stopped is not None and not self._may_force(there.record):
                    self._resume(source, stopped)
                raise

    def _contact_source(self) -> Survey:
        hint = (
            "if it is down, promote with --force, which gives up the records that were not "
            "copied yet; if it has moved, pass --source"
        )
        if self._source is None:
            raise MirrorRefused("the address of the source is unknown", hint=hint)
        try:
            return self._source.survey(self._contact_ms)
        except RinglogError as error:
            raise reworded(error, about="the source cannot be reached", hint=hint) from None

    def _resume(self, source: SiteClient, stopped: Site) -> None:
        with suppress(RinglogError):
            theirs = self._target.survey().record
            if (theirs.role, theirs.epoch) == ("standby", stopped.epoch):
                self._target.alter(theirs)  # fails a promotion that relies on the stopped source
                source.alter(stopped, role="primary")
                return
        log.warning(
            "the source stays read-only; promote the target again, or make the source writable "
            "with ringlog mirror promote --force --target %s",
            source.servers,
        )

    def _catch_up(self, replication: Replication, until_ms: int, *, is_final: bool) -> Progress:
        """Copy until the target has what the source had. With `is_final`, until it has all."""
        goal: Survey | None = None

        def step() -> Progress | None:
            nonlocal goal
            replication.groups.read()
            here, there = replication.source.survey(), replication.target.survey()
            role = "switching" if is_final else here.record.role
            if (here.record.role, there.record.role) != (role, "standby") or role == "standby":
                raise MirrorConflict("another promotion has changed the roles of the sites")
            progress = replication.step(here, there)
            for problem in progress.plan.problems.values():
                raise MirrorRefused(problem, hint="promote with --force to leave it behind")
            if is_final or goal is None or goal.partitions.keys() != here.partitions.keys():
                goal = here
            is_done = progress.has_copied(goal) and (here.is_settled or not is_final)
            return progress if is_done else None

        return wait_for("the target to catch up with the source", step, until_ms)

    def _copy_groups(self, source: SiteClient, drained: Progress, there: Survey) -> None:
        groups = GroupCopier(source, self._target)
        for _ in range(ATTEMPTS):
            groups.read()
            if groups.write(drained.plan.routes, drained.here, there):
                return
        log.warning("the last progress of some groups was not copied; they will repeat records")

    def _record_ends(self, there: Survey, epoch: int) -> None:
        requests = []
        for topic, lineage in there.mirrored():
            rows = [there.partitions.get((topic.name, n)) for n in range(topic.partitions)]
            ends = tuple(row.high_watermark if row else 0 for row in rows)
            earlier = tuple(one for one in lineage.promotions if one.epoch != epoch)
            promoted = structs.replace(lineage, promotions=(*earlier, Promotion(epoch, ends)))
            requests.append(set_lineage(there.record, topic, promoted))
        for error in self._target.change_topics(requests).values():
            raise error

    def _tell_arbiter(self, site: Site, primary: Primary, *, is_drained: bool) -> None:
        if self._is_automatic:
            return
        try:
            with closing(Arbiter(site.arbiter, site.pair, timeout_ms=SURVEY_TIMEOUT_MS)) as arbiter:
                arbiter.record(primary)
        except (LinkLost, RegistryError) as error:
            log.warning("cannot tell the arbiter %s yet: %s", site.arbiter, error)
            return
        if site.may_take_over and not is_drained:
            log.warning("waiting %g s for the source's leases to expire", site.failover_ms / 1000)
            threading.Event().wait(site.failover_ms / 1000)

    def _demote(self, source: SiteClient) -> None:
        """Make the source the standby, with the groups marked as mirrored so that they stop."""
        try:
            here, there = self._target.survey(), source.survey()
            groups = GroupCopier(self._target, source)
            groups.read()
            routes = [
                Route(topic, there.topics[topic.name], lineage.origin)
                for topic, lineage in here.mirrored()
                if topic.name in there.topics
            ]
            groups.write(routes, here, there)
            with suppress(MirrorConflict):  # a running mirror was faster
                join(self._target, source, here, there, Options())
        except RinglogError as error:
            log.warning("the source is read-only, and the mirror will make it a standby: %s", error)
