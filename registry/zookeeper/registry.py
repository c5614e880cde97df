"""The registry of a cluster: ZooKeeper as `registry.interface.Registry`.

Owns what each change is. Must not know how ZooKeeper is reached: `registry.zookeeper.thread`
does all of that, on its one thread.

Invariants (G1 to G4 are those of `registry.interface`):
    ZG1 A change is decided on the newest state, and sent only by the controller (but for
        `adopt` and `republish`, which the journal alone orders).
    ZG2 A change whose answer was lost is looked up by its stamp; it is made once or not at all.
"""

import queue
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Final, cast

from ringlog.registry.adoption import adopt_topic, check_adoptable
from ringlog.registry.errors import RegistryAway, RegistryRefused
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo
from ringlog.registry.plan import Plan, unknown_plan
from ringlog.registry.topic_changes import Change, TopicChanges
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.bootstrap import check_acls, check_feature_level, make_root
from ringlog.registry.zookeeper.connection import (
    LinkLost,
    Reason,
    Rejected,
    Signal,
    ZooKeeperLink,
    monotonic_ms,
    once_it_can,
)
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.registry.zookeeper.local_cache import Keeper, KeptRegistry
from ringlog.registry.zookeeper.membership import not_controller
from ringlog.registry.zookeeper.plan_nodes import (
    decode_plan,
    encode_plan,
    is_plan_id,
    newest_first,
    plan_path,
    to_remove,
)
from ringlog.registry.zookeeper.registration import Phase
from ringlog.registry.zookeeper.republish import republish
from ringlog.registry.zookeeper.resync import Verdict
from ringlog.registry.zookeeper.thread import Job, RegistryThread
from ringlog.registry.zookeeper.topic_watcher import lost_error
from ringlog.registry.zookeeper.znodes import BadZnode, Check, Create, Delete, Op, SetData
from ringlog.storage.fs.interface import Directory

LOOK_MS: Final = 50
"""How often a start looks whether it is asked to stop."""
ATTEMPTS: Final = 8


def fetch_cluster_id(
    settings: ZooKeeperSettings,
    *,
    propose: str,
    stopping: Callable[[], bool],
) -> str:
    """The cluster id of the registry; of an empty one, `propose`, which is then the cluster's.

    For the first start with an empty data directory. Waits for ZooKeeper up to
    `start_timeout_ms`, or until `stopping()`.

    Raises:
        RegistryAway: no address answered in time, or `stopping()`.
        RegistryRefused: a newer feature level, an open ACL, a missing parent of the chroot.
    """
    signals: queue.SimpleQueue[Signal] = queue.SimpleQueue()
    link = once_it_can(lambda: ZooKeeperLink(settings, signals.put), settings, stopping)
    deadline_ms = monotonic_ms() + settings.start_timeout_ms
    link.start()
    try:
        while monotonic_ms() < deadline_ms and not stopping():
            if link.is_connected:
                try:
                    cluster_id = make_root(link, propose)
                    if settings.credentials is not None:
                        check_acls(link)
                    return cluster_id
                except LinkLost:
                    pass  # it connects again by itself, up to the deadline
            _take_signal(signals)
        raise _away(settings, link)
    finally:
        link.close()


class ZooKeeperRegistry(TopicChanges):
    """`registry.interface.Registry` over ZooKeeper. `view` from any thread, changes on workers."""

    def __init__(self, thread: RegistryThread, me: BrokerInfo, rng: Random) -> None:
        self._thread = thread
        self._me = me
        self._rng = rng

    @classmethod
    def open(
        cls,
        settings: ZooKeeperSettings,
        directory: Directory,
        cluster_id: str,
        me: BrokerInfo,
        *,
        rng: Random,
        stopping: Callable[[], bool],
        has_bound: bool = False,
    ) -> "ZooKeeperRegistry":
        """Register this broker and learn the registry's state. `has_bound`: see `Registration`.

        With `cluster.json` in `directory` and ZooKeeper away or lost it returns all the same,
        with `membership().connected` False and what the file says.

        Raises:
            RegistryAway: no address answered in time and there is no `cluster.json`; or
                `stopping()`.
            RegistryLost: wiped, and there is no `cluster.json`.
            RegistryRefused: the id is another live broker's, the registry another cluster's, the
                feature level newer, an ACL open, or this directory is in use twice.
            StorageError: `cluster.json` cannot be read or written.
        """
        keeper = Keeper(directory)
        kept = keeper.load(cluster_id)
        if kept is not None:
            check_feature_level(kept.feature_level)
        start = kept or KeptRegistry(cluster_id)
        make = partial(
            RegistryThread, settings, directory, keeper, start, me, rng, has_bound=has_bound
        )
        thread = once_it_can(make, settings, stopping)
        thread.start()
        try:
            _await_start(thread, has_kept=kept is not None, stopping=stopping)
        except BaseException:
            thread.close()
            raise
        return cls(thread, me, rng)

    def view(self) -> RegistryState:
        """The state as of the last change seen."""
        return self._thread.follower.state

    def membership(self) -> Membership:
        """Brokers, controller, and whether ZooKeeper answers."""
        return self._thread.membership

    def look_at_brokers(self) -> None:
        """Ask who is registered now, also behind a server that lags."""
        thread = self._thread

        def attempt(_job: Job) -> None:
            thread.link.sync(znodes.BROKER_IDS)
            thread.member.read_brokers()
            thread.member.on_brokers_signal(monotonic_ms())  # the next look keeps them

        thread.do(attempt)

    def subscribe(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` after each change, on the registry's thread."""
        self._thread.subscribers.append(on_change)

    def failure(self) -> Exception | None:
        """What ended the registry for good, fatal to the broker; None while it is well."""
        return self._thread.failure

    def adopt(self, topics: Sequence[TopicInfo]) -> None:
        """Publish the topics of a broker that stood alone: online, same UUIDs, held by it.

        Needs not be the controller. Repeating it after a crash is no error.

        Raises:
            RegistryRefused: a name is taken by a topic with another UUID; nothing was published.
        """

        def check(_job: Job) -> None:
            check_adoptable(self._thread.follower.state, topics)

        self._thread.do(check)
        for topic in topics:
            self._adopt_one(topic)

    def store_plan(self, plan: Plan) -> None:
        """Keep a plan; the newest 16 are kept."""
        data = encode_plan(plan)

        def attempt(job: Job) -> None:
            plans = self._read_plans()
            if plans.get(plan.plan_id) == plan:
                return  # made by an attempt whose answer was lost
            operations: list[Op] = [
                Check(znodes.CONTROLLER_EPOCH, self._thread.member.fence()),
                Create(plan_path(plan.plan_id), data),
                *(Delete(plan_path(plan_id)) for plan_id in to_remove(plans, plan)),
            ]
            try:
                self._transact(job, operations)
            except Rejected as error:
                raise self._refused(error) from error

        self._thread.do(attempt)

    def update_plan(self, plan: Plan) -> None:
        """Keep another state of a plan."""

        def attempt(job: Job) -> None:
            present = self._read_plans().get(plan.plan_id)
            if present is None:
                raise unknown_plan(plan.plan_id)
            if present == plan:
                return  # made by an attempt whose answer was lost
            fence = Check(znodes.CONTROLLER_EPOCH, self._thread.member.fence())
            try:
                self._transact(job, [fence, SetData(plan_path(plan.plan_id), encode_plan(plan))])
            except Rejected as error:
                raise self._refused(error) from error

        self._thread.do(attempt)

    def plans(self) -> Sequence[Plan]:
        """Plans kept, the newest first."""
        found = self._thread.do(lambda _job: newest_first(self._read_plans()))
        return cast("list[Plan]", found)

    def republish(self) -> None:
        """Write what this broker knows into a registry that was wiped or put back.

        Raises:
            RegistryRefused: the registry knows more than this broker, or is another cluster's.
        """
        stamp = self._stamp()
        thread = self._thread

        def attempt(job: Job) -> None:
            if thread.follower.was_made(stamp):
                return
            if thread.follower.lost is None:
                raise RegistryRefused(
                    "the registry was not lost: there is nothing to write",
                    hint="ringlog cluster status shows what it holds",
                )
            job.is_unknown = True
            epoch = thread.member.controller_epoch
            kept, version = republish(thread.link, thread.follower.kept, stamp, epoch=epoch)
            thread.follower.follow(kept, version)

        thread.do(attempt, while_lost=True)

    def close(self) -> None:
        """Leave: others see at once that this broker is gone. Idempotent."""
        self._thread.close()

    # ---- inside -------------------------------------------------------------------------------

    def _adopt_one(self, topic: TopicInfo) -> None:
        me = self._me
        self._change(lambda state: adopt_topic(state, topic, me), by_controller=False)

    def _change(self, change: Change, *, by_controller: bool = True) -> RegistryState:
        """Make one change, once (ZG2); the state with it in."""
        stamp = self._stamp()

        def attempt(job: Job) -> RegistryState:
            follower = self._thread.follower
            for _ in range(ATTEMPTS):
                if follower.was_made(stamp):
                    return follower.state
                job.is_unknown = False
                fence = self._thread.member.fence() if by_controller else None
                state = change(follower.state)
                if state is follower.state:
                    return state
                job.is_unknown = True
                try:
                    follower.commit(state, stamp, fence=fence)
                    return follower.state
                except Rejected as error:
                    if error.operation.path != znodes.TOPICS or error.reason is not Reason.VERSION:
                        job.is_unknown = False
                        raise self._refused(error) from error
                follower.pull(thorough=True)
                if follower.lost is not None:
                    raise lost_error(follower.lost)
            raise LinkLost("other changes came first each time")

        return cast("RegistryState", self._thread.do(attempt))

    def _transact(self, job: Job, operations: Sequence[Op]) -> None:
        job.is_unknown = True
        self._thread.link.transact(operations)

    def _refused(self, error: Rejected) -> Exception:
        """Why a transaction was refused, when it was not by another change."""
        if error.operation.path == znodes.CONTROLLER_EPOCH:
            self._thread.member.resign()
            return not_controller(self._thread.member.controller_id)
        return RegistryRefused(
            f"{error}, though the journal says otherwise: somebody changed it by hand",
            hint="look at the node with zkCli.sh; remove what ringlog did not make",
        )

    def _read_plans(self) -> dict[str, Plan]:
        listed = self._thread.link.children(znodes.PLANS)
        ids = [] if listed is None else [name for name in listed[0] if is_plan_id(name)]
        nodes = self._thread.link.get_many([plan_path(plan_id) for plan_id in ids])
        plans = {}
        for plan_id, node in zip(ids, nodes, strict=True):
            try:
                if node is not None:
                    plans[plan_id] = decode_plan(plan_id, node.data)
            except BadZnode:
                continue  # PZ1
        return plans

    def _stamp(self) -> str:
        return f"{self._rng.getrandbits(64):016x}"


def _await_start(thread: RegistryThread, *, has_kept: bool, stopping: Callable[[], bool]) -> None:
    """Wait until the registry has answered, or need not. Raises as `ZooKeeperRegistry.open`."""
    deadline_ms = monotonic_ms() + thread.settings.start_timeout_ms
    while not thread.settled.wait(LOOK_MS / 1000):
        if stopping():
            raise RegistryAway("the start was interrupted")
        waits = thread.member.registration.phase is Phase.WAITING  # which ends by itself
        if monotonic_ms() >= deadline_ms and not waits:
            if has_kept:
                return
            raise _away(thread.settings, thread.link)
    if thread.failure is not None:
        raise thread.failure
    lost = thread.follower.lost
    if lost is not None and (not has_kept or lost.verdict is Verdict.FOREIGN):
        raise lost_error(lost)
    if thread.refusal is not None:
        raise thread.refusal


def _take_signal(signals: "queue.SimpleQueue[Signal]") -> None:
    try:
        signals.get(timeout=LOOK_MS / 1000)
    except queue.Empty:
        return


def _away(settings: ZooKeeperSettings, link: ZooKeeperLink) -> RegistryAway:
    return RegistryAway(
        f"no ZooKeeper answered in {settings.start_timeout_ms} ms: {link.where()}",
        hint="start ZooKeeper, or correct the addresses of --zookeeper; "
        "zookeeper_start_timeout_ms is how long a start waits",
    )
