"""Makes a standby the primary, in a planned switch or without the old primary.

1. The sites check that they can store the result. Then a source that responds stops accepting
   writes, and its remaining records are copied.
2. The target stops accepting copies, which fixes its end offsets. Group progress is copied once
   more.
3. The arbiter, if there is one, learns of the new primary, and the end offsets are recorded in each
   topic's lineage. Unless the source was drained, each partition then gets an offset gap.
4. The target becomes the primary in the next epoch, and a source that responds becomes its standby.

Only the last step makes anything writable, so an interrupted promotion can simply be repeated.
"""

import threading
from contextlib import closing, suppress
from typing import NamedTuple

from msgspec.structs import replace

from ringlog.broker.config.broker import ConfigError
from ringlog.client.errors import (
    AuthenticationFailed,
    MirrorConflict,
    NotAuthorized,
    RinglogError,
    reworded,
    some_of,
)
from ringlog.client.network.engine import monotonic_ms, wall_ms
from ringlog.client.protocol.mirror import Promotion, Site, lineage_of
from ringlog.registry.errors import RegistryError, RegistryRefused
from ringlog.registry.zookeeper.arbiter import Arbiter, Primary
from ringlog.registry.zookeeper.connection import LinkLost
from ringlog.services.mirror.drain import Drain
from ringlog.services.mirror.failback import set_aside
from ringlog.services.mirror.groups import GroupCopier
from ringlog.services.mirror.lineages import check_room, follows_directly, promoted
from ringlog.services.mirror.offset_gaps import gap_for, write_gaps
from ringlog.services.mirror.pairing import DEMOTED, Options, check_pair, is_partner, join
from ringlog.services.mirror.records import Route
from ringlog.services.mirror.replication import Progress
from ringlog.services.mirror.sites import (
    SURVEY_TIMEOUT_MS,
    MirrorRefused,
    SiteClient,
    Survey,
    log,
)
from ringlog.services.mirror.topics import set_lineage

ATTEMPTS = 5
"""How often a promotion starts again because a running mirror changed a site record."""

_REFUSALS = (AuthenticationFailed, NotAuthorized)


class Promoted(NamedTuple):
    """The outcome of a promotion."""

    copied: Survey
    """The target just before it became writable."""
    site: Site
    is_drained: bool
    """Whether the source was stopped and all of its records were copied."""
    is_source_stopped: bool
    """Whether the source was made read-only."""
    left_behind: list[str]
    """Why some topics or partitions of a stopped source were not copied."""
    is_arbiter_unaware: bool
    """Whether the pair has an arbiter that could not be told."""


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
            force: Continue if the source cannot be reached or drained.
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
                return self.attempt(self._target.survey())
        return self.attempt(self._target.survey())

    def attempt(self, there: Survey) -> Promoted | None:
        """Promote once. Raises MirrorConflict if the target has changed since survey `there`."""
        source, target, site = self._source, self._target, there.record
        drain, rival = None, None
        needs_gaps = site.role != "primary"  # a primary has given out its next offsets itself
        if site.role == "primary" and not self._force:
            return None
        if self._force:  # a planned switch checks when the target has all topics
            check_room(target, there)
        if site.role == "primary":
            rival = self._stop_rival(there)
        else:
            drain = Drain(source, target, force=self._may_force(site)) if source else None
            site = self._drain(drain, there)
            if site.role == "primary":
                return None
        drain = drain if drain and drain.stopped else None
        if site.may_take_over and not (drain or self._is_automatic):
            self._check_arbiter(there)
        site, epoch = target.alter(site, role="switching"), max(site.epoch, rival or 0) + 1
        there = target.settled(site)
        self.caught_up_ms = monotonic_ms()
        is_done = drain is not None and drain.is_done
        if drain and drain.progress and is_done:
            self._copy_groups(drain.source, drain.progress, there)
        recorded = self._tell_arbiter(there, site, epoch)
        if site.may_take_over and not (is_done or self._is_automatic):
            log.warning("waiting %g s for the source's leases to expire", site.failover_ms / 1000)
            threading.Event().wait(site.failover_ms / 1000)
        epoch = recorded or epoch
        left_behind = drain.left_behind if drain else []
        is_drained = is_done and not left_behind
        self._record_ends(
            there, epoch, is_drained=is_drained, needs_gaps=needs_gaps and not is_drained
        )
        site = target.alter(
            site, role="primary", epoch=epoch, peer="", needs_lease=False, may_take_over=False
        )
        if is_stopped := bool(drain or rival):
            self._demote(
                drain.progress.plan.routes if drain and drain.progress and is_drained else []
            )
        for name in () if is_done else set_aside(there):
            text = f"a topic was being rebuilt and may be incomplete; {name!r} has its old records"
            log.warning("%s", text)
            left_behind.append(text)
        return Promoted(there, site, is_drained, is_stopped, left_behind, recorded is None)

    def _may_force(self, site: Site) -> bool:
        return self._force or (self._is_automatic and site.may_take_over)

    def _stop_rival(self, there: Survey) -> int | None:
        """Keep the other site of a primary from writing, if it responds.

        Returns:
            That site's epoch if it was promoted too, and has now been stopped.
        """
        try:
            here = self._contact_source()
        except RinglogError as error:
            log.warning("continuing without the other site: %s", error.cause)
            return None
        assert self._source is not None
        if not is_partner(here, there):
            return None
        if here.record.role == "standby":
            self._source.alter(here.record, may_take_over=False)
            return here.record.epoch if here.record.epoch > there.record.epoch else None
        return self._source.alter(here.record, role="switching").epoch

    def _drain(self, drain: Drain | None, there: Survey) -> Site:
        """Drain the source, as far as a forced promotion can. Return the target's site record."""
        try:
            here = self._contact_source()
            assert drain is not None
            source, target = drain.source, self._target
            if there.record.epoch > here.record.epoch:
                raise MirrorRefused(f"the site at {source.servers} is not the target's primary")
            check_pair(here, there)
            if self._is_automatic and 2 * len(here.partitions) < len(here.partition_keys()):
                # A drain could only time out, and the expired leases have stopped its writes.
                raise MirrorRefused("most partitions of the source have no leader")
            if there.record.epoch < here.record.epoch or not here.record.peer:
                join(source, target, here, there, Options())
                raise MirrorConflict("the sites had to be paired first", hint="try again")
            # Both records are written even if they have these roles, to fail another promotion.
            target.alter(there.record, role="standby")
            drain.run(here, self._timeout_ms)
            assert drain.progress is not None
            return drain.progress.there.record
        except MirrorConflict:
            raise
        except RinglogError as error:
            site, is_stopped = self._target.survey().record, bool(drain and drain.stopped)
            if site.role == "primary":
                return site
            # A source that refuses the key is running, and only a lease would stop its writes.
            is_running = isinstance(error, _REFUSALS) and not (is_stopped or self._is_automatic)
            if is_running or not self._may_force(site):
                raise
            how = "before the source is drained" if is_stopped else "without the source"
            log.warning("promoting %s: %s", how, error.cause)
            return site

    def _contact_source(self) -> Survey:
        hint = (
            "if it is down, promote with --force, which gives up the records that were not "
            "copied yet; if it has moved, pass --source"
        )
        if self._source is None:
            raise MirrorRefused("the address of the source is unknown", hint=hint)
        try:
            return self._source.survey(self._contact_ms)
        except _REFUSALS as error:
            hint = "pass a key file for the source with --source-credentials"
            raise reworded(
                error, about="the source is running, but refuses access", hint=hint
            ) from None
        except RinglogError as error:
            raise reworded(error, about="the source cannot be reached", hint=hint) from None

    def _copy_groups(self, source: SiteClient, drained: Progress, there: Survey) -> None:
        groups = GroupCopier(source, self._target)
        for _ in range(ATTEMPTS):
            groups.read()
            if groups.write(drained.plan.routes, drained.here, there):
                return
        log.warning("the last progress of some groups was not copied; they will repeat records")

    def _record_ends(
        self, there: Survey, epoch: int, *, is_drained: bool, needs_gaps: bool
    ) -> None:
        """Store each topic's promotion, and then write its gap."""
        promotions = {}
        for topic, lineage in there.mirrored():
            rows = [there.partitions.get((topic.name, n)) for n in range(topic.partitions)]
            ends = tuple(row.high_watermark if row else 0 for row in rows)
            # The end of a partition without a leader is unknown, so the 0 may cut readers short.
            latest = Promotion(epoch, ends, there.cluster_id, is_drained and all(rows))
            last = lineage.promotions[-1] if lineage.promotions else None
            if (
                last
                and last.gap
                and last.site == there.cluster_id
                and last.epoch > there.record.epoch
            ):
                # An interrupted promotion may have written its gap, which `ends` would include.
                latest = replace(last, epoch=epoch)
            elif needs_gaps and (gap := gap_for(topic, lineage, there)):
                unknown = tuple(number for number, row in enumerate(rows) if row is None)
                latest = replace(latest, gap=gap, without_gap=unknown, time_ms=wall_ms())
            promotions[topic.name] = latest
        self._store(there, promotions)
        corrected: dict[str, Promotion] = {}
        for name, number in sorted(write_gaps(self._target, there, promotions)):
            one = promotions[name]
            corrected[name] = promotions[name] = replace(
                one, without_gap=(*one.without_gap, number)
            )
        self._store(there, corrected)
        if names := [f"{name}-{n}" for name, one in promotions.items() for n in one.without_gap]:
            log.warning(
                "new records may reuse the offsets of uncopied records in %s, whose leaders are "
                "down or have a full disk",
                some_of(names),
            )

    def _store(self, there: Survey, promotions: dict[str, Promotion]) -> None:
        requests = [
            set_lineage(there.record, topic, promoted(lineage, promotions[topic.name]))
            for topic, lineage in there.mirrored()
            if topic.name in promotions
        ]
        for error in self._target.change_topics(requests).values():
            raise error

    def _arbiter(self, there: Survey) -> closing[Arbiter]:
        self._target.check_arbiter_password(there)
        settings = self._target.arbiter.settings(there.record.arbiter)
        return closing(Arbiter(settings, there.record.pair, timeout_ms=SURVEY_TIMEOUT_MS))

    def _check_arbiter(self, there: Survey) -> None:
        """Raise an error if the arbiter refuses access, since the source would keep its leases."""
        try:
            with suppress(LinkLost), self._arbiter(there) as arbiter:
                arbiter.read()
        except RegistryRefused as error:
            raise MirrorRefused(
                f"the arbiter {there.record.arbiter} refuses access",
                hint="pass the brokers' password for it with --arbiter-auth-file",
            ) from error

    def _tell_arbiter(self, there: Survey, site: Site, epoch: int) -> int | None:
        """Return the epoch to use, which is later if the other site has taken this one.

        Return None if the arbiter does not respond. The new primary's brokers then tell it later.
        """
        if self._is_automatic or not site.arbiter:
            return epoch
        primary = Primary(there.cluster_id, epoch)
        try:
            with self._arbiter(there) as arbiter:
                if (found := arbiter.read()) and found.primary != primary:
                    epoch = max(primary.epoch, found.primary.epoch + 1)
                    primary = Primary(primary.cluster_id, epoch)
                if not arbiter.record(primary):
                    raise MirrorConflict("the arbiter has just chosen a primary", hint="try again")
        except (LinkLost, RegistryError, ConfigError, MirrorRefused) as error:
            log.warning("cannot tell the arbiter %s yet: %s", site.arbiter, error)
            return None
        return primary.epoch

    def _demote(self, drained: list[Route]) -> None:
        """Make the source the standby, with the groups marked as mirrored so that they stop.

        The `drained` topics get the new lineage, which tells the mirror that they need no failback.
        """
        source = self._source
        assert source is not None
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
            uuids = {one.source.topic_uuid for one in drained}
            marks = [
                set_lineage(there.record, route.target, lineage)
                for route in routes
                if route.target.topic_uuid in uuids
                and (lineage := lineage_of(route.source.config))
                and (old := lineage_of(route.target.config))
                and follows_directly(lineage, old)
            ]
            source.change_topics(marks)  # after an error, the failback does it
            with suppress(MirrorConflict):  # a running mirror was faster
                join(self._target, source, here, there, Options())
                # Not a warning: `mirror promote` must print the same whichever was faster.
                log.info(DEMOTED, source.servers)
        except RinglogError as error:
            log.warning("the source is read-only, and the mirror will make it a standby: %s", error)
