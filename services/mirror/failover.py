"""Watches the primary's heartbeats at the arbiter, and promotes the standby when they stop."""

import threading
from itertools import pairwise
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.network.engine import monotonic_ms
from ringlog.registry.errors import RegistryError
from ringlog.registry.zookeeper.arbiter import Arbiter, ArbiterState, Primary
from ringlog.registry.zookeeper.connection import LinkLost
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.sites import Problems, SiteClient, Survey, log

POLL_S = 0.2
CONTACT_MS = 500
"""How long a takeover waits for a primary whose heartbeats have stopped."""
DRAIN_MS = 5_000


class Standby(NamedTuple):
    """A site that is not the primary, as last surveyed, and the site that it follows."""

    survey: Survey
    client: SiteClient
    primary: SiteClient


class Takeover(NamedTuple):
    """The monotonic times at which the steps of an automatic failover ended."""

    last_heartbeat_ms: int
    detected_ms: int
    elected_ms: int
    caught_up_ms: int
    writable_ms: int


class FailoverWatch:
    """Runs on a thread of its own, so that a primary that hangs cannot delay a takeover."""

    def __init__(self, problems: Problems, stopped: threading.Event) -> None:
        self.standby: Standby | None = None
        """The site to watch for. The mirror keeps this up to date."""
        self.takeovers: list[Takeover] = []
        self._problems = problems
        self._stopped = stopped
        self._arbiter: Arbiter | None = None
        self._hosts = ""
        self._seen: ArbiterState | None = None
        self._seen_ms = 0

    def run(self) -> None:
        """Watch until stopped."""
        while not self._stopped.wait(POLL_S):
            standby, problem = self.standby, None
            if standby is None or not standby.survey.record.arbiter:
                continue
            try:
                self._poll(standby, self._connect(standby))
            except LinkLost, RegistryError, OSError:
                problem = f"the arbiter {self._hosts} does not respond or refuses the mirror"
            except RinglogError as error:
                problem = f"the standby cannot take over yet: {error}"
            self._problems.report(self, problem)
        if self._arbiter is not None:
            self._arbiter.close()

    def _connect(self, standby: Standby) -> Arbiter:
        site = standby.survey.record
        standby.client.check_arbiter_password(standby.survey)
        if self._arbiter is None or self._hosts != site.arbiter:
            settings = standby.client.arbiter.settings(site.arbiter)
            if self._arbiter is not None:
                self._arbiter.close()
            self._hosts, self._seen = site.arbiter, None
            self._arbiter = Arbiter(settings, site.pair, timeout_ms=site.lease_ms // 5)
        return self._arbiter

    def _poll(self, standby: Standby, arbiter: Arbiter) -> None:
        site, state = standby.survey.record, arbiter.read()
        primary = Primary(site.peer, site.epoch)
        successor = Primary(standby.survey.cluster_id, site.epoch + 1)
        if state is None or state.primary.epoch < site.epoch:
            arbiter.record(primary)
            return
        if state != self._seen:
            self._seen, self._seen_ms = state, monotonic_ms()
        detected_ms = monotonic_ms()
        if detected_ms - self._seen_ms < site.failover_ms:
            return
        # The arbiter names the successor already if an earlier takeover was interrupted.
        if state.primary == successor or (
            state.primary == primary
            and standby.client.survey().record.may_take_over
            and arbiter.take_over(successor, state)
        ):
            if state.primary != successor:  # so that a failed attempt is repeated at once
                self._seen = state._replace(primary=successor, version=state.version + 1)
            self._take_over(standby, detected_ms)

    def _take_over(self, standby: Standby, detected_ms: int) -> None:
        elected_ms = monotonic_ms()
        promoter = Promoter(
            *(standby.primary, standby.client),
            is_automatic=True,
            timeout_ms=DRAIN_MS,
            contact_ms=CONTACT_MS,
        )
        if promoter.promote() is None:
            return
        times = Takeover(
            self._seen_ms, detected_ms, elected_ms, promoter.caught_up_ms, monotonic_ms()
        )
        self.takeovers.append(times)
        log.warning(
            "failover: the site at %s is now the primary (detect %d ms, elect %d ms, catch up "
            "%d ms, become writable %d ms)",
            standby.client.servers,
            *(later - earlier for earlier, later in pairwise(times)),
        )
