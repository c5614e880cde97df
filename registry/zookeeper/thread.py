"""The one thread that talks to ZooKeeper: events and timers in, work one piece after another.

Owns the order of things: resync, heartbeat, watches, changes. Must not know what a change is:
jobs bring it.

Invariants:
    ZT1 All calls to ZooKeeper come from this thread; others put jobs and wait.
    ZT2 After each (re)connection everything is read anew before anything else is done.
    ZT3 `membership` is set only here, and `connected` in it only while this broker is registered
        in a registry that it follows.
    ZT4 Every job ends: done, refused, or at its deadline. A job that sent something and does not
        know what came of it is tried again after the next resync, never blindly.
    ZT5 A lost registry gets nothing from us, our registration included.
"""

import logging
import queue
import threading
import time
from collections.abc import Callable
from random import Random
from typing import Final

import msgspec

from ringlog.registry.errors import ChangeUnknown, RegistryAway, RegistryError, RegistryRefused
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo
from ringlog.registry.zookeeper.bootstrap import check_acls
from ringlog.registry.zookeeper.connection import (
    LinkLost,
    Rejected,
    Signal,
    ZooKeeperLink,
    monotonic_ms,
)
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.registry.zookeeper.local_cache import Keeper, KeptRegistry
from ringlog.registry.zookeeper.membership import Member
from ringlog.registry.zookeeper.registration import NEVER, Phase, Registration
from ringlog.registry.zookeeper.resync import Verdict
from ringlog.registry.zookeeper.topic_watcher import LOST_HINT, Follower, lost_error
from ringlog.storage.errors import DiskFull, StorageError
from ringlog.storage.fs.interface import Directory

_log = logging.getLogger(__name__)

REFUSED_RETRY_MS = 1000
RETRY_MS: Final = 100
AWAY_HINT: Final = (
    "records are produced and consumed all the same, administration waits; check that ZooKeeper "
    "runs and that this host reaches it"
)


class Job:
    """Work that another thread wants done, and its outcome."""

    def __init__(
        self, attempt: Callable[["Job"], object], deadline_ms: int, *, while_lost: bool = False
    ) -> None:
        self.attempt = attempt
        self.deadline_ms = deadline_ms
        self.while_lost = while_lost
        """Whether it is for a registry that is lost, and only then can be done."""
        self.is_unknown = False
        """Something was sent and not answered."""
        self.result: object = None
        self.error: Exception | None = None
        self.done = threading.Event()

    def end(self, result: object = None, error: Exception | None = None) -> None:
        """Let the waiting thread go on."""
        self.result, self.error = result, error
        self.done.set()


class RegistryThread:
    """The thread and what it works on."""

    def __init__(
        self,
        settings: ZooKeeperSettings,
        directory: Directory,
        keeper: Keeper,
        kept: KeptRegistry,
        me: BrokerInfo,
        rng: Random,
        *,
        has_bound: bool,
    ) -> None:
        self.settings = settings
        self.signals: queue.SimpleQueue[Signal] = queue.SimpleQueue()
        self.link = ZooKeeperLink(settings, self.signals.put)
        registration = Registration(
            me, session_timeout_ms=settings.session_timeout_ms, has_bound=has_bound
        )
        self.member = Member(self.link, me, registration, kept.brokers, rng)
        self.follower = Follower(
            self.link, keeper, kept, broker_id=me.broker_id, directory=directory
        )
        self.membership = Membership(
            kept.brokers, connected=False, trouble="ZooKeeper was not reached yet"
        )
        self.failure: Exception | None = None
        """What ended the registry for good."""
        self.refusal: RegistryRefused | None = None
        """Why the registry that answers is of no use."""
        self.settled = threading.Event()
        """Set once the registry answered, one way or the other."""
        self.subscribers: list[Callable[[], None]] = []
        self._shown = kept.state
        self._jobs: queue.SimpleQueue[Job] = queue.SimpleQueue()
        self._waiting: list[Job] = []
        self._must_resync = True
        self._told_waiting = False
        self._told_registered = False
        self._told_away = False
        self._journal_due = False
        self._checked_acls = settings.credentials is None
        self._retry_ms = 0
        self._beat_ms = 0
        self._renew_ms = NEVER
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ringlog-registry", daemon=True)

    # ---- other threads ------------------------------------------------------------------------

    def start(self) -> None:
        """Begin to connect."""
        self._thread.start()

    def close(self) -> None:
        """Leave the registry and end the thread. Idempotent."""
        self._closing.set()
        self.signals.put(Signal.WAKE)
        self._thread.join()

    def do(self, attempt: Callable[[Job], object], *, while_lost: bool = False) -> object:
        """Have `attempt` run on the thread; its result. Raises what it raises, or ZT4."""
        deadline_ms = monotonic_ms() + self.settings.change_timeout_ms
        job = Job(attempt, deadline_ms, while_lost=while_lost)
        self._jobs.put(job)
        self.signals.put(Signal.WAKE)
        while not job.done.is_set():
            if not self._thread.is_alive():
                self._end_jobs()
            job.done.wait(1.0)
        if job.error is not None:
            raise job.error
        return job.result

    def away(self) -> RegistryAway:
        """The refusal while ZooKeeper does not answer."""
        return RegistryAway(f"ZooKeeper does not answer: {self.link.where()}", hint=AWAY_HINT)

    # ---- the thread ---------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self.link.start()
            self._plan_renewal()
            while not self._closing.is_set() and self.failure is None:
                self._step()
        except Exception as error:  # noqa: BLE001  a bug here must not look like a silent registry
            _log.exception("the registry's thread failed")
            self.failure = error
        finally:
            self.link.close()
            self._end_jobs()
            self._show()
            self.settled.set()

    def _step(self) -> None:
        self._wait()
        now_ms = monotonic_ms()
        if self.member.registration.on_deadline(now_ms):
            self._told_away = True
            _log.warning(
                "no answer of ZooKeeper at %s for too long: not registered any more; records flow, "
                "administration is refused until it answers",
                self.settings.hosts,
            )
            self._unregistered()
        if now_ms >= self._renew_ms:
            self.link.renew()  # does nothing while it is connected
            self._plan_renewal()
        if self.link.is_connected and now_ms >= self._retry_ms:
            self._try_to_work(now_ms)
        self._end_overdue()
        self._show()

    def _wait(self) -> None:
        """Take all signals and jobs; wait for one until the next deadline."""
        now_ms = monotonic_ms()
        deadline_ms = min(self._next_work_ms(), self._next_deadline_ms(), now_ms + 10_000)
        try:
            self._on_signal(self.signals.get(timeout=max(0, deadline_ms - now_ms) / 1000))
            while True:
                self._on_signal(self.signals.get_nowait())
        except queue.Empty:
            pass
        while not self._jobs.empty():
            self._waiting.append(self._jobs.get())

    def _next_deadline_ms(self) -> int:
        deadlines = [job.deadline_ms for job in self._waiting]
        return min([*deadlines, self.member.registration.next_deadline_ms(), self._renew_ms])

    def _next_work_ms(self) -> int:
        if not self.link.is_connected:
            return NEVER
        if self._must_resync or self._journal_due:
            return self._retry_ms
        member = self.member
        due = (member.look_at_brokers_ms, member.look_at_controller_ms, member.campaign_ms)
        return max(self._retry_ms, min(*due, self._beat_ms))

    def _on_signal(self, signal: Signal) -> None:
        now_ms = monotonic_ms()
        match signal:
            case Signal.CONNECTED:
                self._must_resync = True
                self._retry_ms = 0
                self.member.forget_watches()
            case Signal.SUSPENDED:
                self._plan_renewal()
            case Signal.LOST:
                self._plan_renewal()
                self.member.registration.on_session_lost()
                self._unregistered()
            case Signal.JOURNAL:
                self._journal_due = True
            case Signal.BROKERS:
                self.member.on_brokers_signal(now_ms)
            case Signal.CONTROLLER:
                self.member.on_controller_signal(now_ms)
            case Signal.WAKE:
                pass

    def _plan_renewal(self) -> None:
        """A session that long without a connection is over."""
        self._renew_ms = monotonic_ms() + max(2000, self.link.session_timeout_ms * 3 // 2)

    def _unregistered(self) -> None:
        self._must_resync = True
        self.member.forget_watches()
        self.member.on_unregistered()

    def _try_to_work(self, now_ms: int) -> None:
        beat_ms = max(50, self.link.session_timeout_ms // 6)
        longest_ms = max(50, self.link.session_timeout_ms // 3)
        left_ms = self.member.registration.next_deadline_ms() - now_ms
        self.link.patience_ms = min(longest_ms, max(20, left_ms))
        try:
            if self._must_resync:
                self._resync()
            else:
                self._follow_up(monotonic_ms())
            self._run_jobs()
        except LinkLost as error:
            _log.debug("ZooKeeper: %s", error)
            self._must_resync = True
            self.member.forget_watches()
            self._retry_ms = monotonic_ms() + RETRY_MS
        except (RegistryRefused, DiskFull) as error:
            self._on_refusal(error)
            self._retry_ms = monotonic_ms() + beat_ms
        except StorageError as error:
            self.failure = error
        finally:
            self.member.on_answered()

    def _on_refusal(self, error: RegistryRefused | DiskFull) -> None:
        refusal = RegistryRefused(str(error), hint=error.hint)
        if self.refusal is None or str(self.refusal) != str(refusal):
            _log.error("%s; %s", refusal, refusal.hint)
        self.refusal = refusal
        self._must_resync = True
        self.settled.set()

    def _resync(self) -> None:
        """Read everything that matters, and see to our own nodes (ZT2)."""
        if not self._checked_acls:
            check_acls(self.link)
            self._checked_acls = True
        self._journal_due = False
        self.follower.pull(thorough=True)
        if self.follower.lost is not None:
            self._on_lost()
            return
        if not self.member.register():
            registration = self.member.registration
            refused = registration.phase is Phase.REFUSED
            if refused:
                self._on_refusal(RegistryRefused(registration.trouble, hint=registration.hint))
            elif not self._told_waiting:
                self._told_waiting = True
                _log.info("%s; %s", registration.trouble, registration.hint)
            if registration.runs_twice:
                self.failure = self.refusal  # RG4, and a start gives up
            self._retry_ms = monotonic_ms() + (REFUSED_RETRY_MS if refused else RETRY_MS)
            return
        self.member.read_brokers()
        self._look_at_controller()
        self._keep_brokers()
        self._beat_ms = monotonic_ms() + self.link.session_timeout_ms // 6
        self._must_resync = False
        self._told_waiting = False
        if not self._told_registered or self._told_away:
            self._told_registered, self._told_away = True, False
            _log.info("registered with ZooKeeper at %s", self.settings.hosts)
        self.refusal = None
        self._show()  # whoever waits for the start finds this broker among the registered
        self.settled.set()

    def _on_lost(self) -> None:
        """Stay out of it (ZT5), and look again at each heartbeat."""
        self.member.leave()
        self._must_resync = True
        self._retry_ms = monotonic_ms() + max(50, self.link.session_timeout_ms // 6)
        self.settled.set()

    def _follow_up(self, now_ms: int) -> None:
        """Whatever is due."""
        member = self.member
        if self._journal_due:
            self._journal_due = False
            self.follower.pull(thorough=False)
            if self.follower.lost is not None:
                self._on_lost()
                return
        if now_ms >= member.look_at_brokers_ms:
            member.read_brokers()
            self._keep_brokers()
        if now_ms >= member.campaign_ms:
            member.campaign()
        if monotonic_ms() >= member.look_at_controller_ms:
            self._look_at_controller()
        if now_ms >= self._beat_ms:
            self._beat_ms = now_ms + self.link.session_timeout_ms // 6
            if not member.beat():
                self._unregistered()

    def _look_at_controller(self) -> None:
        if self.member.look_at_controller():
            _log.info("this broker administers the cluster, epoch %d", self.member.controller_epoch)
            self.follower.pull(thorough=True)  # what the one before it did last

    def _keep_brokers(self) -> None:
        self.follower.keep_brokers(tuple(self.member.brokers.values()))

    # ---- jobs ---------------------------------------------------------------------------------

    def _run_jobs(self) -> None:
        """Do what can be done now. Raises LinkLost: the job at fault stays, if it is in doubt."""
        is_lost = self.follower.lost is not None
        if not is_lost and self._must_resync:
            return
        for job in list(self._waiting):
            if job.while_lost or not is_lost:
                self._run_job(job)
        self._waiting = [job for job in self._waiting if not job.done.is_set()]

    def _run_job(self, job: Job) -> None:
        try:
            result = job.attempt(job)
        except LinkLost:
            raise
        except Rejected as error:
            job.end(error=RegistryRefused(f"{error}, though the journal says otherwise"))
        except DiskFull as error:
            job.end(error=ChangeUnknown(f"it was made and could not be kept here: {error}"))
            raise
        except StorageError as error:
            job.end(error=error)
            raise
        except RegistryError as error:
            job.end(error=error)
        else:
            self._show()
            job.end(result)

    def _end_overdue(self) -> None:
        """End jobs whose time is over, and those that nobody can do now."""
        now_ms = monotonic_ms()
        lost = self.follower.lost
        for job in self._waiting:
            if job.done.is_set():
                continue
            if now_ms >= job.deadline_ms:
                job.end(error=self._overdue(job))
            elif job.is_unknown:
                continue
            elif lost is not None and not job.while_lost:
                job.end(error=lost_error(lost))
            elif self.refusal is not None:
                job.end(error=self.refusal)
            elif not job.while_lost and not self.member.registration.is_registered:
                job.end(error=self.away())
        self._waiting = [job for job in self._waiting if not job.done.is_set()]

    def _overdue(self, job: Job) -> RegistryError:
        if not job.is_unknown:
            return self.away()
        return ChangeUnknown(
            f"the change was sent and no answer came in {self.settings.change_timeout_ms} ms",
            hint="look whether it was made before it is tried again",
        )

    def _end_jobs(self) -> None:
        while not self._jobs.empty():
            self._waiting.append(self._jobs.get())
        for job in self._waiting:
            if not job.done.is_set():
                error = self.failure or RegistryAway("the registry is closed")
                job.end(error=self._overdue(job) if job.is_unknown else error)
        self._waiting = []

    # ---- what others see ----------------------------------------------------------------------

    def _show(self) -> None:
        """Set `membership`; tell subscribers if it or the state changed."""
        trouble, hint = self._trouble()
        registered = self.member.registration.is_registered
        brokers = self.member.brokers
        if self.follower.lost is not None:
            # Nobody stays registered in what is not ours: others are found by what was kept.
            brokers = {**{one.broker_id: one for one in self.follower.kept.brokers}, **brokers}
        now = Membership(
            tuple(brokers.values()),
            self.member.controller_id,
            self.member.controller_epoch,
            connected=registered and (not trouble or trouble == self.member.problem),
            is_lost=self.follower.lost is not None,
            trouble=trouble,
            hint=hint,
            since_ms=self.membership.since_ms,
        )
        before = self.membership
        if (now.connected, now.trouble) != (before.connected, before.trouble):
            now = msgspec.structs.replace(now, since_ms=time.time_ns() // 1_000_000)
        state = self.follower.state
        if now == before and state is self._shown:
            return
        self.membership, self._shown = now, state
        for subscriber in list(self.subscribers):
            subscriber()

    def _trouble(self) -> tuple[str, str]:
        if self.failure is not None:
            return f"the registry ended: {self.failure}", "restart this broker"
        if self._closing.is_set():
            return "the registry is closed", ""
        lost = self.follower.lost
        if lost is not None:
            hint = lost_error(lost).hint if lost.verdict is Verdict.FOREIGN else LOST_HINT
            return lost.why, hint
        if self.refusal is not None:
            return str(self.refusal), self.refusal.hint
        registration = self.member.registration
        if registration.is_registered:
            return self.member.problem, "remove or mend the node with zkCli.sh" * bool(
                self.member.problem
            )
        if registration.trouble:
            return registration.trouble, registration.hint
        if self.link.is_connected:
            return "this broker is not registered with ZooKeeper yet", "try again in a moment"
        return f"ZooKeeper does not answer: {self.link.where()}", AWAY_HINT
