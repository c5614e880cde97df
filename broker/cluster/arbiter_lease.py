"""The lease that lets a broker of a primary site acknowledge writes, and the thread that renews it.

A lease counts from before its renewal was sent, so it ends before the standby may take over. It is
kept only in memory, so a restarted broker has none. Its age is measured with both clocks, because
the monotonic clock stops while a machine is suspended.

A site can be promoted while the arbiter is down. Its brokers then record the new epoch there as
soon as they can, which ends the other site's right to take over. If the other site was faster, they
stop accepting writes.

A broker whose site has lost its quorum lets its lease run out, but goes on reading the arbiter. The
mirror can thus tell this from an arbiter that is down, for which it suspends automatic failover.
"""

import logging
import threading

from ringlog.broker.cluster.context import Context
from ringlog.broker.config.arbiter import ArbiterSecurity
from ringlog.broker.config.broker import ConfigError
from ringlog.client.protocol.mirror import Site
from ringlog.registry.errors import RegistryError
from ringlog.registry.zookeeper.arbiter import Arbiter, Primary
from ringlog.registry.zookeeper.connection import LinkLost

RENEWALS_PER_LEASE = 10

_log = logging.getLogger(__name__)


class ArbiterLease:
    """Renews a lease for one epoch of a site until it is closed."""

    def __init__(self, context: Context, site: Site) -> None:
        self._runtime, self._config = context.runtime, context.config
        self._site = site
        self._primary = Primary(context.cluster_id, site.epoch)
        self._confirmed = self._now()
        self._renewed: tuple[int, int] | None = None
        self._closed = threading.Event()
        self.is_given_up = False
        """Set by the reactor while the lease must not be renewed."""
        self.is_superseded = False
        """Whether the arbiter last named the other site, in this epoch or a later one."""
        threading.Thread(target=self._run, name="ringlog-arbiter", daemon=True).start()

    @property
    def age_ms(self) -> int:
        """The time since the lease was last renewed or could have been, or since the first try."""
        return self._elapsed_ms(self._confirmed)

    @property
    def is_held(self) -> bool:
        """Whether the standby cannot have taken over yet."""
        return self._renewed is not None and self._elapsed_ms(self._renewed) < self._site.lease_ms

    def close(self) -> None:
        """Stop renewing, without waiting for the thread."""
        self._closed.set()

    def _now(self) -> tuple[int, int]:
        return self._runtime.monotonic_ms(), self._runtime.now_ms()

    def _elapsed_ms(self, since: tuple[int, int]) -> int:
        monotonic_ms, wall_ms = self._now()
        return max(monotonic_ms - since[0], wall_ms - since[1])

    def _renew(self, arbiter: Arbiter, sent: tuple[int, int]) -> bool:
        """Renew the lease unless it is given up. Return False if the site is not the primary."""
        ours, found = self._primary, arbiter.read()
        if found is not None and found.primary.epoch < ours.epoch:
            arbiter.record(ours)
            found = arbiter.read()
        if found is None:
            return False
        named = found.primary
        self.is_superseded = named.cluster_id != ours.cluster_id and named.epoch >= ours.epoch
        if named != ours:
            return False
        if not self.is_given_up:
            if not arbiter.renew(found):
                return False
            self._renewed = sent
        return True

    def _run(self) -> None:
        site, arbiter, reported = self._site, None, ""
        while not self._closed.is_set():
            sent, problem = self._now(), ""
            try:
                if arbiter is None:
                    settings = ArbiterSecurity.of(self._config).settings(site.arbiter)
                    arbiter = Arbiter(settings, site.pair, timeout_ms=site.lease_ms // 5)
                if self._renew(arbiter, sent):
                    self._confirmed = sent
                else:
                    problem = "it does not name this site as the primary"
            except (LinkLost, RegistryError, ConfigError, OSError, ValueError) as error:
                problem = str(error)
            if not problem and reported:
                _log.info("renewed the lease at the arbiter %s again", site.arbiter)
                reported = ""
            elif problem and not reported and self.age_ms > site.lease_ms // 2:
                _log.warning("cannot renew the lease at the arbiter %s: %s", site.arbiter, problem)
                reported = problem
            self._closed.wait(site.lease_ms / RENEWALS_PER_LEASE / 1000)
        if arbiter is not None:
            arbiter.close()
