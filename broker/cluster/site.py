"""This site's role in a mirrored pair, and the writes that the role allows.

The role is stored in the settings of the topic `__mirror`, so one registry change switches all
mirrored topics together, and a broker knows the role after a restart without ZooKeeper. Topics that
are not mirrored are never affected.

| Role                     | Producers and groups | Mirror appends |
|--------------------------|----------------------|----------------|
| primary                  | accepted             | refused        |
| primary, lease expired   | BUSY (retriable)     | refused        |
| switching                | BUSY (retriable)     | refused        |
| standby                  | READ_ONLY            | accepted       |

On a standby, groups that the mirror does not copy may read mirrored topics as usual.
"""

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.site_quorum import SiteQuorum
from ringlog.broker.replicas.mirror_lag import MirrorLag
from ringlog.client.errors import BrokerError, Busy, MirrorConflict, ReadOnly
from ringlog.client.protocol.mirror import (
    MAX_REPORTED,
    SITE_SETTING,
    SITE_TOPIC,
    Lineage,
    ReportDifferencesRequest,
    Site,
    lineage_of,
)
from ringlog.registry.model import RegistryState

if TYPE_CHECKING:
    from ringlog.broker.cluster.arbiter_lease import ArbiterLease

MAX_SILENCE_MS = 30_000
"""A standby without a report for this long no longer counts as equal to its primary."""
HANDOVER_MS = 15_000
"""The longest heartbeat interval that Kafka recommends with its default session timeout."""

_log = logging.getLogger(__name__)


def site_in(view: RegistryState) -> Site | None:
    """Return the site record, or None if this cluster has never been part of a pair."""
    topic = view.topics.get(SITE_TOPIC)
    return None if topic is None else msgspec.json.decode(topic.config[SITE_SETTING], type=Site)


class SiteGuard:
    """Decides whether mirrored topics may be written. Reactor thread only."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._view: RegistryState | None = None
        self._site: Site | None = None
        self._lineages: dict[str, Lineage | None] = {}
        self._lease_terms: object = None
        self._is_stopped = False
        self._demoted_ms: int | None = None
        self._lags: dict[tuple[bytes, int], MirrorLag] = {}
        self._report: tuple[int, list[str]] | None = None
        self._reported_ms = context.runtime.monotonic_ms()
        self.lease: ArbiterLease | None = None

    def current(self) -> Site | None:
        """Return the site record in the latest registry view, and start or end the lease for it."""
        view = self._context.registry.view()
        if view is not self._view:
            if self._site is None or self._site.role != "standby":
                self._report, self._reported_ms = None, self._context.runtime.monotonic_ms()
            was_active = self._site is not None and self._site.role != "standby"
            self._site, self._view, self._lineages = site_in(view), view, {}
            if self._site is None or self._site.role != "standby":
                self._demoted_ms = None
            elif was_active:
                self._demoted_ms = self._context.runtime.monotonic_ms()
            self._follow_lease()
            if self._lags:
                uuids = {one.topic_uuid for one in view.topics.values()}
                self._lags = {key: lag for key, lag in self._lags.items() if key[0] in uuids}
        return self._site

    def follow(self, quorum: SiteQuorum) -> None:
        """Apply a change of the cluster. Without a quorum, let the standby take over."""
        site = self.current()
        if site is None or self.lease is None:
            return
        is_lost = site.needs_lease and quorum.is_lost(self._context.registry.view())
        if is_lost and not self.lease.is_given_up and self.lease.is_held:
            _log.warning(
                "this broker reaches no majority for most mirrored partitions, and does not renew "
                "its lease until it does; the standby takes over unless another broker renews one"
            )
        self.lease.is_given_up = is_lost

    def stop(self) -> None:
        """Stop renewing the lease. Pending writes may use what remains of it."""
        self._is_stopped = True
        if self.lease is not None:
            self.lease.close()

    def lineage(self, name: str) -> Lineage | None:
        """Return a topic's lineage, or None if it is not mirrored."""
        if self.current() is None or self._view is None or name not in self._view.topics:
            return None
        if name not in self._lineages:
            self._lineages[name] = lineage_of(self._view.topics[name].config)
        return self._lineages[name]

    def lag(self, topic_uuid: bytes, partition: int) -> MirrorLag:
        """Return the mirror's reports for a partition."""
        key = (topic_uuid, partition)
        return self._lags.get(key) or self._lags.setdefault(key, MirrorLag())

    @property
    def is_writable(self) -> bool:
        """Whether this broker accepts writes to mirrored topics."""
        site = self.current()
        return site is None or (site.role == "primary" and not self._lacks_lease(site))

    def write_error(self, name: str) -> BrokerError | None:
        """Return the error for a change of a topic or its records, or None if it is allowed."""
        lineage = self.lineage(name)
        if lineage is not None and lineage.state == "saved":
            return ReadOnly(
                f"topic {name!r} holds the records that a failback saved, and is read-only",
                hint="delete it when you no longer need them",
            )
        return None if lineage is None else self._refusal(f"topic {name!r}")

    def check_write(self, name: str) -> None:
        """Raise the error of `write_error`, if there is one."""
        if (error := self.write_error(name)) is not None:
            raise error

    def lease_error(self, name: str) -> BrokerError | None:
        """Return an error if a write that was accepted earlier may no longer be acknowledged."""
        site = self.current()
        return self.write_error(name) if site is not None and self._lacks_lease(site) else None

    def is_handing_over(self, name: str) -> bool:
        """Return True if Kafka consumers may still read a topic for a group that has moved.

        A Kafka fetch names no group, and a member learns of a switch only from its next heartbeat.
        Until then it must not get the records that its group receives on the other site.
        """
        if self.lineage(name) is None or self._demoted_ms is None:
            return False
        return self._context.runtime.monotonic_ms() < self._demoted_ms + HANDOVER_MS

    def may_expire(self, name: str) -> bool:
        """Return False while a topic may hold records that a failback has yet to save."""
        site = self.current()
        if site is None or self.is_writable or (lineage := self.lineage(name)) is None:
            return True
        latest = max((one.epoch for one in lineage.promotions), default=0)
        return site.role == "standby" and site.epoch <= max(latest, lineage.since_epoch)

    def follows_log_start(self, name: str) -> bool:
        """Return True if a mirror moves a topic's log start to the primary's.

        The topic's own retention could delete records that the primary keeps, because the standby
        learns late of a longer retention, and has other segment boundaries.
        """
        site, lineage = self.current(), self.lineage(name)
        if site is None or lineage is None:
            return False
        return site.role == "standby" and site.copies_deletions and lineage.state == "mirrored"

    def check_group(self, group_id: str, topics: Iterable[str], *, is_mirrored: bool) -> None:
        """Raise an error unless a group that reads `topics` may change its progress."""
        site = self.current()
        if site is None or (error := self._refusal(f"group {group_id!r}")) is None:
            return
        if is_mirrored if site.role == "standby" else any(map(self.lineage, topics)):
            raise error

    def check_version(self, version: int) -> Site:
        """Return the site record if it has the version that a mirror expects."""
        site = self.current()
        if site is None or site.version != version:
            raise MirrorConflict(
                f"the mirror expected version {version} of the site record, but it is "
                f"{0 if site is None else site.version}",
                hint="another mirror or a promotion has changed it; try again",
            )
        return site

    def check_standby(self, version: int) -> Site:
        """Like `check_version`, and also require that this site is a standby."""
        if (site := self.check_version(version)).role != "standby":
            raise MirrorConflict("this site is not a standby", hint="see ringlog mirror status")
        return site

    def report(self, request: ReportDifferencesRequest) -> None:
        """Remember what a mirror has found to differ between the sites."""
        self.check_standby(request.site_version)
        texts = [text[:1000] for text in request.differences[:MAX_REPORTED]]
        self._report = (max(len(texts), request.count), texts)
        self._reported_ms = self._context.runtime.monotonic_ms()

    def differences(self) -> tuple[int, list[str]]:
        """Return the number of known differences from the primary, and the first of them."""
        site = self.current()
        if site is None or site.role != "standby":
            return 0, []
        count, texts = self._report or (0, [])
        silent_ms = self._context.runtime.monotonic_ms() - self._reported_ms
        # A pair that does not copy deletions may never have had a report.
        if silent_ms > MAX_SILENCE_MS and (self._report or site.copies_deletions):
            text = f"no mirror has compared them for {silent_ms // 1000} s; see the mirror's log"
            return count + 1, [text, *texts]
        return count, texts

    def _lacks_lease(self, site: Site) -> bool:
        if self.lease is None or self.lease.is_held:
            return site.needs_lease and self.lease is None
        if site.needs_lease or self.lease.is_superseded:
            return True
        # Without its registry, a broker may have missed that leases are needed now.
        return not self._context.registry.membership().connected

    def _refusal(self, what: str) -> BrokerError | None:
        site = self.current()
        if site is None or self.is_writable:
            return None
        if site.role == "standby":
            return ReadOnly(
                f"{what} is a read-only mirror: this site is the standby of {site.peer_servers}",
                hint="use that site, or make this one the primary with ringlog mirror promote",
            )
        why = "the sites are switching roles"
        if site.role == "primary":
            why = f"this broker has no lease from the arbiter {site.arbiter}"
            if self.lease is not None and self.lease.is_given_up:
                why = "this broker reaches too few others, and has given up its lease"
        return Busy(
            f"{what} is read-only for now, because {why}",
            hint="the other site may be taking over; see ringlog mirror status",
        )

    def _follow_lease(self) -> None:
        site, terms = self._site, None
        if site is not None and site.role == "primary" and site.arbiter:
            terms = (site.arbiter, site.pair, site.epoch, site.failover_ms)
        if terms == self._lease_terms:
            return
        if self.lease is not None:
            self.lease.close()
        self.lease, self._lease_terms = None, terms
        if site is not None and terms is not None and not self._is_stopped:
            # Import late, so that a standalone broker without an arbiter does not load kazoo.
            from ringlog.broker.cluster.arbiter_lease import ArbiterLease

            self.lease = ArbiterLease(self._context, site)
