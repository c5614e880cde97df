"""This broker among the others in ZooKeeper: registered, watching who comes, standing for office.

Owns the reads and writes of `brokers/ids/*`, `controller` and `controller_epoch`. Must not know
topics or threads: the registry's one thread calls it.

Invariants:
    ZM1 There is one controller for an epoch: whoever raises the epoch in the transaction that
        makes the `controller` node. `fence` is the epoch node's version after it.
    ZM2 This broker calls itself controller only while it is registered.
    ZM3 A node that is not to be read costs its broker its place in the list, nothing else.

Which nodes of brokers to read again after a change below `brokers/ids`.

Owns that decision. Must not know how they are read.

Invariants:
    MB1 A broker that went and came back between two looks is read again, though the set of ids
        is the same: ZooKeeper counts every child made and removed (cversion).
    MB2 One broker that comes or goes costs one read at most.

Source: ZooKeeper Programmer's Guide, Stat structure: cversion is the number of changes to the
children.
"""

import logging
from collections.abc import Collection
from random import Random

import msgspec

from ringlog.registry.errors import NotController
from ringlog.registry.interface import NOBODY
from ringlog.registry.model import BrokerInfo
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.connection import (
    LinkLost,
    Rejected,
    Signal,
    ZooKeeperLink,
    monotonic_ms,
)
from ringlog.registry.zookeeper.registration import NEVER, Do, Registration
from ringlog.registry.zookeeper.znodes import (
    FORMAT,
    BadZnode,
    BrokerId,
    ControllerNode,
    Create,
    Delete,
    EpochNode,
    SetData,
)

_log = logging.getLogger(__name__)


class Look(msgspec.Struct, frozen=True):
    """One look at `brokers/ids`: the ids there and the count of changes so far."""

    ids: frozenset[int]
    changes: int


def parse_ids(children: Collection[str]) -> frozenset[int]:
    """The broker ids among names of nodes; what is none is left out."""
    found = set()
    for name in children:
        try:
            number = msgspec.convert(name, BrokerId, strict=False)
        except msgspec.ValidationError:
            continue
        if str(number) == name:
            found.add(number)
    return frozenset(found)


def to_read(before: Look | None, now: Look) -> frozenset[int]:
    """Ids whose nodes must be read; `before` is None when nothing is known."""
    if before is None:
        return now.ids
    came, went = now.ids - before.ids, before.ids - now.ids
    if now.changes - before.changes == len(came) + len(went):
        return came
    return now.ids


CAMPAIGN_JITTER_MS = 200
PROBLEM_PAUSE_MS = 1000
BROKERS_JITTER_MS = 100
ATTEMPTS = 4


class Member:
    """Registration, the other brokers, and the controller."""

    def __init__(
        self,
        link: ZooKeeperLink,
        me: BrokerInfo,
        registration: Registration,
        brokers: tuple[BrokerInfo, ...],
        rng: Random,
    ) -> None:
        self.registration = registration
        self.brokers = {broker.broker_id: broker for broker in brokers}
        self.controller_id = NOBODY
        self.controller_epoch = NOBODY
        self.problem = ""
        """Why the cluster can have no controller, a sentence; empty: it can."""
        self.look_at_brokers_ms = NEVER
        self.look_at_controller_ms = NEVER
        self.campaign_ms = NEVER
        """When to look next, and when to stand; NEVER: when a watch tells."""
        self._link = link
        self._me = me
        self._rng = rng
        self._session = 0
        self._born = NEVER
        """The transaction that made our last node; NEVER: not seen yet."""
        self._look: Look | None = None
        self._fence: int | None = None

    def fence(self) -> int:
        """Version of the epoch node that proves this broker controller. Raises NotController."""
        if self._fence is None or not self.registration.is_registered:
            raise not_controller(self.controller_id)
        return self._fence

    # ---- registration -------------------------------------------------------------------------

    def register(self) -> bool:
        """See to it that our node is there and ours. Raises LinkLost, RegistryRefused."""
        path = znodes.broker_path(self._me.broker_id)
        for _ in range(ATTEMPTS):
            sent_ms = monotonic_ms()
            node = self._link.get(path)
            session = self._link.session_id
            if not session:  # cut since: whose the node is cannot be told
                raise LinkLost("the connection ended while our node was looked at")
            self._session = session
            self.registration.on_session(self._link.session_timeout_ms)
            try:
                found = (
                    None if node is None else znodes.decode_broker(self._me.broker_id, node.data)
                )
            except BadZnode as error:
                self.registration.on_unreadable(str(error), sent_ms=sent_ms)
                return False
            do = self.registration.on_seen(
                found,
                owner=0 if node is None else node.owner,
                session=self._session,
                sent_ms=sent_ms,
                is_later=node is not None and node.born > self._born,
            )
            if do is not Do.CREATE:
                return self.registration.is_registered
            sent_ms = monotonic_ms()
            try:
                data = znodes.encode_broker(self._me)
                self._link.transact([Create(path, data, ephemeral=True)])
            except Rejected:
                continue  # somebody was quicker, or the folder is gone: look again
            if self._link.session_id == self._session:
                self.registration.on_created(sent_ms=sent_ms)
                return True
        raise LinkLost(f"znode {path} comes and goes")

    def beat(self) -> bool:
        """Ask for our node, as a sign of life both ways; False: register again.

        Raises LinkLost.
        """
        sent_ms = monotonic_ms()
        owner = self._link.owner(znodes.broker_path(self._me.broker_id))
        if owner is None or owner != self._session:
            self.registration.on_session_lost()
            return False
        self.registration.on_round_trip(sent_ms)
        return True

    def on_answered(self) -> None:
        """A call of this session was answered."""
        if self._session and self._link.session_id == self._session:
            self.registration.on_round_trip(self._link.last_sent_ms)

    def on_unregistered(self) -> None:
        """The own timer ended, or the session: whoever is controller now, it is not us (ZM2)."""
        self._fence = None
        if self.controller_id == self._me.broker_id:
            self.controller_id = NOBODY

    def leave(self) -> None:
        """Take our nodes out of a registry that is not followed. Raises LinkLost."""
        for path in (znodes.CONTROLLER, znodes.broker_path(self._me.broker_id)):
            self._delete_own(path)
        self.registration.on_left()
        self.on_unregistered()

    # ---- the others ---------------------------------------------------------------------------

    def forget_watches(self) -> None:
        """The connection was cut: what was seen must be looked at anew."""
        self._look = None
        self.look_at_brokers_ms = self.look_at_controller_ms = self.campaign_ms = NEVER

    def on_brokers_signal(self, now_ms: int) -> None:
        """Somebody came or went: look soon, not all brokers at once."""
        self.look_at_brokers_ms = min(
            self.look_at_brokers_ms, now_ms + self._rng.randrange(BROKERS_JITTER_MS)
        )

    def read_brokers(self) -> None:
        """Learn who is registered. Raises LinkLost, RegistryRefused."""
        self.look_at_brokers_ms = NEVER
        listed = self._link.children(znodes.BROKER_IDS, watch=Signal.BROKERS)
        if listed is None:
            self._look, self.brokers = None, {}
            return
        now = Look(parse_ids(listed[0]), listed[1])
        wanted = sorted(to_read(self._look, now))
        nodes = self._link.get_many([znodes.broker_path(broker_id) for broker_id in wanted])
        brokers = {key: value for key, value in self.brokers.items() if key in now.ids}
        for broker_id, node in zip(wanted, nodes, strict=True):
            brokers.pop(broker_id, None)
            if node is not None:
                if node.owner == self._session and broker_id == self._me.broker_id:
                    self._born = node.born
                try:
                    brokers[broker_id] = znodes.decode_broker(broker_id, node.data)
                except BadZnode as error:
                    _log.warning("%s; broker %d is not listed", error, broker_id)
        self.brokers = dict(sorted(brokers.items()))
        self._look = now

    # ---- the controller -----------------------------------------------------------------------

    def on_controller_signal(self, now_ms: int) -> None:
        """The controller came or went."""
        self.look_at_controller_ms = min(self.look_at_controller_ms, now_ms)

    def look_at_controller(self) -> bool:
        """Learn who it is; when there is none, plan to stand. True: this broker has just won.

        Raises LinkLost, RegistryRefused.
        """
        self.look_at_controller_ms = NEVER
        was_controller = self._fence is not None
        node = self._link.get(znodes.CONTROLLER, watch=Signal.CONTROLLER)
        if node is None:
            self._set_controller(NOBODY, NOBODY, None)
            now_ms = monotonic_ms()
            if self._link.owner(znodes.CONTROLLER, watch=Signal.CONTROLLER) is None:
                pause_ms = PROBLEM_PAUSE_MS if self.problem else 0
                self.campaign_ms = now_ms + pause_ms + self._rng.randrange(CAMPAIGN_JITTER_MS)
            else:
                self.on_controller_signal(now_ms)
            return False
        try:
            found = znodes.decode(znodes.CONTROLLER, node.data, ControllerNode)
            if not node.owner:
                raise BadZnode(znodes.CONTROLLER, "no session holds it: it was made by hand")
        except BadZnode as error:
            self._cannot_have_one(error)
            return False
        self.problem = ""
        if node.owner != self._session or found.boot_id != self._me.boot_id:
            self._set_controller(found.broker_id, found.epoch, None)
            return False
        fence = self._fence_of(found.epoch)
        if fence is None:
            self.resign()
            return False
        self._set_controller(found.broker_id, found.epoch, fence)
        return not was_controller

    def campaign(self) -> None:
        """Try to become controller (ZM1); then look. Raises LinkLost, RegistryRefused."""
        self.campaign_ms = NEVER
        if self.controller_id != NOBODY or not self.registration.is_registered:
            return
        self.on_controller_signal(monotonic_ms())
        node = self._link.get(znodes.CONTROLLER_EPOCH)
        try:
            if node is None:
                raise BadZnode(znodes.CONTROLLER_EPOCH, "it is absent")
            last = znodes.decode(znodes.CONTROLLER_EPOCH, node.data, EpochNode)
        except BadZnode as error:
            self._cannot_have_one(error)
            return
        self.problem = ""
        epoch = last.epoch + 1
        mine = ControllerNode(FORMAT, self._me.broker_id, epoch, self._me.boot_id)
        raised = EpochNode(FORMAT, epoch, self._me.broker_id)
        try:
            self._link.transact(
                [
                    SetData(
                        znodes.CONTROLLER_EPOCH,
                        znodes.encode(znodes.CONTROLLER_EPOCH, raised),
                        node.version,
                    ),
                    Create(znodes.CONTROLLER, msgspec.json.encode(mine), ephemeral=True),
                ]
            )
        except Rejected as error:
            _log.debug("not elected: %s", error)  # somebody else was: the look will tell

    def resign(self) -> None:
        """Give the office back: its epoch is not ours any more. Raises LinkLost."""
        self._delete_own(znodes.CONTROLLER)
        self._set_controller(NOBODY, NOBODY, None)
        self.on_controller_signal(monotonic_ms())

    # ---- inside -------------------------------------------------------------------------------

    def _fence_of(self, epoch: int) -> int | None:
        """Version of the epoch node while it holds our `epoch`."""
        node = self._link.get(znodes.CONTROLLER_EPOCH)
        if node is None:
            return None
        try:
            last = znodes.decode(znodes.CONTROLLER_EPOCH, node.data, EpochNode)
        except BadZnode:
            return None
        mine = last.epoch == epoch and last.broker_id == self._me.broker_id
        return node.version if mine else None

    def _set_controller(self, broker_id: int, epoch: int, fence: int | None) -> None:
        self.controller_id, self.controller_epoch, self._fence = broker_id, epoch, fence

    def _cannot_have_one(self, error: BadZnode) -> None:
        self._set_controller(NOBODY, NOBODY, None)
        self.problem = f"{error}; no broker can administer the cluster while it is so"

    def _delete_own(self, path: str) -> None:
        node = self._link.get(path)
        if node is None or not self._session or node.owner != self._session:
            return
        try:
            self._link.transact([Delete(path, node.version)])
        except Rejected:
            return  # it went by itself


def not_controller(controller_id: int) -> NotController:
    """The refusal, with whom to ask."""
    if controller_id == NOBODY:
        return NotController(
            "no broker administers the cluster right now", hint="try again in a moment"
        )
    return NotController(
        f"broker {controller_id} administers the cluster", hint=f"ask broker {controller_id}"
    )
