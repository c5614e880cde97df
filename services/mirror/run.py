"""The long-running mirror: follows the roles of two sites, and copies from the primary.

The mirror stores nothing. It learns the direction, the topics and the offsets from the two sites in
every step, so it can be killed, restarted or run twice. After a promotion it reverses by itself.
"""

import threading

from ringlog.client.errors import (
    AuthenticationFailed,
    InvalidConfig,
    MirrorConflict,
    NotAuthorized,
    RinglogError,
    UnsupportedVersion,
    reworded,
)
from ringlog.services.mirror.failover import FailoverWatch, Standby
from ringlog.services.mirror.pairing import (
    DEMOTED,
    Options,
    arm_or_disarm,
    check_keys,
    check_pair,
    choose_access,
    complete_options,
    is_reversed,
    join,
    precedence,
)
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.replication import Progress, Replication
from ringlog.services.mirror.sites import MirrorRefused, Problems, SiteClient, Survey, log

STEP_S = 0.4

IN_SYNC_MS = 5_000
"""A new standby may take over only after its lag has fallen below this."""

_FATAL = (MirrorRefused, UnsupportedVersion, InvalidConfig, AuthenticationFailed, NotAuthorized)
"""The errors that end a mirror which has not paired the sites yet."""


class Mirror:
    """Mirrors between two sites until `stopped` is set."""

    def __init__(
        self, source: SiteClient, target: SiteClient, options: Options, *, insecure: bool = False
    ) -> None:
        """`insecure` allows copying from a site with keys to one without."""
        self._insecure = insecure
        self.stopped = threading.Event()
        self.problems = Problems()
        self.watch = FailoverWatch(self.problems, self.stopped)
        self._options = options
        self._replication = Replication(source, target, self.problems)
        self._joined_epoch = 0
        self._names: list[str] | None = None

    def run(self) -> None:
        """Mirror until stopped.

        Raises:
            RinglogError: The sites cannot be paired. Once they are, errors are only logged.
        """
        watcher = threading.Thread(target=self.watch.run, name="ringlog-failover", daemon=True)
        watcher.start()
        try:
            while not self.stopped.is_set():
                if not watcher.is_alive() and not self.stopped.is_set():
                    raise RuntimeError("the failover thread has failed; see its traceback")
                self.stopped.wait(0 if self._try_step() else STEP_S)
        finally:
            self.stopped.set()
            self._replication.pause()
        watcher.join()

    def _try_step(self) -> bool:
        """Take one step, and return True if the next should follow at once."""
        try:
            is_busy = self._step()
        except MirrorConflict as error:  # usually, another mirror or a promotion was faster
            self.problems.report_if_lasting("changing the sites", error)
            return False
        except RinglogError as error:
            is_fatal = isinstance(error, _FATAL)
            if is_fatal and not self._joined_epoch:
                raise
            self.problems.report(self, error)
            return False
        self.problems.report(self, None)
        self.problems.report_if_lasting("changing the sites", None)
        return is_busy

    def _step(self) -> bool:
        source, target = self._replication.source, self._replication.target
        self._replication.groups.read()
        here, there = self._survey_both(source, target)
        if is_reversed(here, there):
            self._replication.pause()
            self._replication = Replication(target, source, self.problems)
            return True
        check_pair(here, there)
        ours, theirs = here.site, there.site
        is_same_epoch = ours is not None and theirs is not None and ours.epoch == theirs.epoch
        if is_same_epoch and here.record.role == there.record.role == "primary":
            self._choose_primary(here, there)
            return True
        if (ours and ours.role == "switching") or (
            is_same_epoch and there.record.role != "standby"
        ):
            text = "a promotion is in progress; if it was interrupted, run it again"
            self.problems.report("switching", text)
            return False
        self.problems.report("switching", None)
        if not is_same_epoch or not here.record.peer or self._joined_epoch != here.record.epoch:
            self._join(here, there)
            if theirs is not None and theirs.role != "standby":
                log.warning(DEMOTED, target.servers)
            self._joined_epoch, self._options = ours.epoch if ours else 1, Options()
            log.info("mirroring from %s to %s", source.servers, target.servers)
            return True
        progress = self._replication.step(here, there)
        self._log_topics(progress)
        if here.record.arbiter:
            arm_or_disarm(source, target, here, there, is_in_sync=_is_in_sync(progress))
        return False

    def _join(self, here: Survey, there: Survey) -> None:
        source, target, options = self._replication.source, self._replication.target, self._options
        if not self._insecure:
            check_keys(source, target)
        if not self._joined_epoch:
            options = choose_access(source, target, here.site or there.site, options)
        join(source, target, here, there, complete_options(source, target, here, there, options))

    def _choose_primary(self, here: Survey, there: Survey) -> None:
        """Promote one of two primaries of the same epoch again, so that the other fails back."""
        loser, winner, survey = self._replication.source, self._replication.target, there
        if precedence(here) > precedence(there):
            loser, winner, survey = winner, loser, here
        text = "both sites were promoted to epoch %d; the site at %s stays the primary"
        log.warning(text, survey.record.epoch, winner.servers)
        Promoter(loser, winner, force=True).attempt(survey)

    def _survey_both(self, source: SiteClient, target: SiteClient) -> tuple[Survey, Survey]:
        """Survey both sites. Even if one fails, tell the failover watch about the other."""
        found, errors, standby = [], [], None
        for site, other in ((source, target), (target, source)):
            try:
                found.append(survey := site.survey())
            except RinglogError as error:
                errors.append(reworded(error, about=f"the site at {site.servers}"))
                continue
            if survey.site is not None and survey.site.role != "primary":
                is_better = standby is None or survey.site.role == "standby"
                standby = Standby(survey, site, other) if is_better else standby
        self.watch.standby = standby
        if errors:
            raise errors[0]
        return found[0], found[1]

    def _log_topics(self, progress: Progress) -> None:
        names = sorted(route.source.name for route in progress.plan.routes)
        if progress.plan.is_complete and names != self._names:
            self._names = names
            if names:
                log.info("mirrored topics: %d", len(names))
            else:
                log.warning("no topic matches %r yet", progress.here.record.topics)


def _is_in_sync(progress: Progress) -> bool:
    rows = [
        progress.there.partitions.get((route.target.name, number))
        for route in progress.plan.routes
        for number in range(route.target.partitions)
    ]
    return progress.plan.is_complete and all(row and 0 <= row.lag_ms < IN_SYNC_MS for row in rows)
