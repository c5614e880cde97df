"""The state machine for this broker's registration in ZooKeeper.

This module does no I/O. `registry.zookeeper.membership` reads and writes the znodes.

The broker must stop considering itself registered before ZooKeeper can expire its session. A local
timer therefore runs for two thirds of the session timeout, from the time when the last answered
request was *sent*. ZooKeeper deletes the znode no earlier than a full session timeout after it
received that request, unless the server was a follower that had lost its leader. Such a server
answers no heartbeat, so it can extend the timer by only one interval: a sixth of the timeout.

An existing znode with this broker's id counts as a registration only if this process created it in
the current session. Any other znode is left alone:

| The znode with this broker's id       | Status     | Action                                  |
|---------------------------------------|------------|-----------------------------------------|
| does not exist                        | ABSENT     | create it                               |
| is from this process and session      | OURS       | none                                    |
| has this directory, another session   | DEAD_SELF  | wait 2 x session timeout + 2 s, refuse  |
| has another directory, our addresses  | WIPED_SELF | wait for the same time, then refuse     |
| has another directory                 | OTHER      | refuse                                  |
| cannot be decoded                     | UNREADABLE | refuse                                  |

A broker that advertised the addresses that this process has bound must be dead, and its data
directory has since been wiped. There is no wait if another process created the znode after this one
had registered, because that process cannot be a predecessor. If another process stays registered
with this data directory, both would accept records for the same partitions, so this broker must
stop.

| Phase        | Created, OURS | *_SELF   | OTHER, UNREADABLE | Timer or session expires |
|--------------|---------------|----------|-------------------|--------------------------|
| UNREGISTERED | REGISTERED    | WAITING  | REFUSED           | UNREGISTERED             |
| WAITING      | REGISTERED    | WAITING* | REFUSED           | WAITING                  |
| REGISTERED   | REGISTERED    | WAITING  | REFUSED           | EXPIRED                  |
| EXPIRED      | REGISTERED    | WAITING  | REFUSED           | EXPIRED                  |
| REFUSED      | REGISTERED    | WAITING* | REFUSED           | REFUSED                  |

(* REFUSED once the wait has timed out.)

See Apache Curator's Tech Note 14 (session and connection loss) and KAFKA-14845 (re-registration).
"""

import enum
from typing import Final

from ringlog.registry.model import BrokerInfo

ID_HINT: Final = "give each broker its own broker_id (--id) and data directory (--data-dir)"
NEVER: Final = 1 << 62
GRACE_MS: Final = 2_000


class Phase(enum.Enum):
    """The state of this broker's registration."""

    UNREGISTERED = "unregistered"
    WAITING = "waiting for its own dead session"
    REGISTERED = "registered"
    EXPIRED = "expired"
    REFUSED = "refused"


class ZnodeStatus(enum.Enum):
    """The classification of the znode at `brokers/ids/<this broker's id>`."""

    ABSENT = "absent"
    OURS = "ours"
    DEAD_SELF = "our dead session's"
    WIPED_SELF = "our dead session's, with a data directory that is gone"
    OTHER = "another broker's"
    UNREADABLE = "not to be read"


class Action(enum.Enum):
    """The action that the caller must take next."""

    CREATE = "create"
    NOTHING = "nothing"
    WAIT = "wait"
    REFUSE = "refuse"


_PHASES: Final = {
    ZnodeStatus.OURS: (Phase.REGISTERED, Action.NOTHING),
    ZnodeStatus.DEAD_SELF: (Phase.WAITING, Action.WAIT),
    ZnodeStatus.WIPED_SELF: (Phase.WAITING, Action.WAIT),
    ZnodeStatus.OTHER: (Phase.REFUSED, Action.REFUSE),
    ZnodeStatus.UNREADABLE: (Phase.REFUSED, Action.REFUSE),
}


class Registration:
    """The registration state machine of one broker. Times are monotonic milliseconds."""

    def __init__(self, me: BrokerInfo, *, session_timeout_ms: int, has_bound: bool = False) -> None:
        """Start in the UNREGISTERED phase.

        Args:
            me: The details that this broker advertises.
            session_timeout_ms: The session timeout requested from ZooKeeper.
            has_bound: Whether the endpoints in `me` are the addresses that this process has bound,
                as opposed to host names or forwarded addresses.
        """
        self.phase = Phase.UNREGISTERED
        self.problem = ""
        """The reason for the WAITING or REFUSED phase."""
        self.hint = ""
        """The suggested next step for the operator."""
        self.has_duplicate_process = False
        """Whether another process is registered with this data directory or a copy of it."""
        self._me = me
        self._session_timeout_ms = session_timeout_ms
        self._has_bound = has_bound
        self._last_sent_ms = 0
        self._waiting_since_ms: int | None = None

    @property
    def is_registered(self) -> bool:
        """Whether this broker's znode is known to exist in a live session."""
        return self.phase is Phase.REGISTERED

    @property
    def longest_wait_ms(self) -> int:
        """The maximum time to wait for the znode of a previous session to expire."""
        return 2 * self._session_timeout_ms + GRACE_MS

    def on_session(self, timeout_ms: int) -> None:
        """Record the negotiated session timeout, which may be shorter than the requested one."""
        self._session_timeout_ms = timeout_ms

    def on_round_trip(self, sent_ms: int) -> None:
        """Record a response to a request that was sent at `sent_ms`."""
        self._last_sent_ms = max(self._last_sent_ms, sent_ms)

    def on_seen(
        self,
        node: BrokerInfo | None,
        *,
        owner: int,
        session: int,
        sent_ms: int,
        is_later: bool = False,
    ) -> Action:
        """Classify the znode with this broker's id, and return the action to take.

        Args:
            node: The znode's contents, or None if it does not exist.
            owner: The id of the session that owns the znode.
            session: The id of the current session.
            sent_ms: The time at which the read request was sent.
            is_later: Whether the znode was created after this process's most recent znode.
        """
        if sent_ms - self._last_sent_ms > GRACE_MS:
            # After an outage, ZooKeeper restarts the timeouts of all sessions, so restart the wait.
            self._waiting_since_ms = None
        self.on_round_trip(sent_ms)
        if node is None:
            return Action.CREATE
        if node.boot_id == self._me.boot_id and owner == session:
            seen = ZnodeStatus.OURS
        elif self._me.directory_id in {"", node.directory_id} or node.boot_id == self._me.boot_id:
            seen = ZnodeStatus.DEAD_SELF
        elif not is_later and self._has_bound and _endpoints(node) == _endpoints(self._me):
            seen = ZnodeStatus.WIPED_SELF
        else:
            seen = ZnodeStatus.OTHER
        return self._enter(seen, node, sent_ms, is_later=is_later)

    def on_unreadable(self, why: str, *, sent_ms: int) -> Action:
        """Refuse to register because the znode with this broker's id cannot be decoded."""
        self.on_round_trip(sent_ms)
        action = self._enter(ZnodeStatus.UNREADABLE, None, sent_ms)
        self.problem = f"{why}; this broker cannot register until the znode is removed"
        return action

    def on_created(self, *, sent_ms: int) -> None:
        """Record that the request sent at `sent_ms` created this broker's znode."""
        self.on_round_trip(sent_ms)
        self._enter(ZnodeStatus.OURS, None, sent_ms)

    def on_session_lost(self) -> None:
        """Record that the session has expired or was closed."""
        if self.phase is Phase.REGISTERED:
            self.phase = Phase.EXPIRED

    def on_left(self) -> None:
        """Record that this broker has deleted its own znode."""
        self.phase = Phase.UNREGISTERED

    def next_deadline_ms(self) -> int:
        """Return when the local registration timer expires, or NEVER if not registered."""
        if not self.is_registered:
            return NEVER
        return self._last_sent_ms + self._session_timeout_ms * 2 // 3

    def on_deadline(self, now_ms: int) -> bool:
        """End the registration and return True if the local timer has expired."""
        if now_ms < self.next_deadline_ms():
            return False
        self.phase = Phase.EXPIRED
        return True

    def _enter(
        self, seen: ZnodeStatus, node: BrokerInfo | None, now_ms: int, *, is_later: bool = False
    ) -> Action:
        self.phase, action = _PHASES[seen]
        self.problem, self.hint, self.has_duplicate_process = "", ID_HINT, False
        if seen not in {ZnodeStatus.DEAD_SELF, ZnodeStatus.WIPED_SELF}:
            self._waiting_since_ms = None
        elif self._waiting_since_ms is None:
            self._waiting_since_ms = now_ms
        if seen is ZnodeStatus.OTHER and node is not None:
            self._refuse(node)
        elif seen is ZnodeStatus.WIPED_SELF and node is not None:
            if not self._is_overdue(now_ms):
                return self._wait(f" from another data directory ({node.directory_id})")
            action = self._refuse(node)
        elif seen is ZnodeStatus.DEAD_SELF:
            action = self._wait_for_self(node, now_ms, is_later=is_later)
        return action

    def _refuse(self, node: BrokerInfo) -> Action:
        self.phase = Phase.REFUSED
        self.problem = (
            f"broker id {self._me.broker_id} is taken by the live broker at {node.endpoint} "
            f"(data directory {node.directory_id})"
        )
        return Action.REFUSE

    def _is_overdue(self, now_ms: int) -> bool:
        assert self._waiting_since_ms is not None, "the wait has not started"
        return now_ms - self._waiting_since_ms >= self.longest_wait_ms

    def _wait(self, source: str = "") -> Action:
        self.problem = (
            f"an earlier run of broker {self._me.broker_id} is still "
            f"registered{source}; ZooKeeper will remove the registration when its "
            "session expires"
        )
        self.hint = f"no action is needed; this takes at most {self.longest_wait_ms // 1000} s"
        return Action.WAIT

    def _wait_for_self(self, node: BrokerInfo | None, now_ms: int, *, is_later: bool) -> Action:
        is_other_run = node is not None and node.boot_id != self._me.boot_id
        is_overdue = self._is_overdue(now_ms)
        if not is_overdue and not (is_other_run and is_later):
            return self._wait()
        self.phase = Phase.REFUSED
        self.has_duplicate_process = is_other_run
        at = f" at {node.endpoint}" if node is not None else ""
        how = (
            f"and has stayed registered for over {self.longest_wait_ms} ms"
            if is_overdue
            else "by a process that registered later"
        )
        self.problem = (
            f"broker {self._me.broker_id} is already registered from this data "
            f"directory{at}, {how}; the directory may be in use twice or may have been "
            "copied"
        )
        if is_other_run:
            self.hint = (
                "stop one of the two brokers permanently; a new broker must start with "
                "an empty data directory (--data-dir), not with a copy"
            )
        return Action.REFUSE


def _endpoints(broker: BrokerInfo) -> tuple[str, str]:
    """Return the broker's advertised client and peer endpoints."""
    return broker.endpoint, broker.peer_endpoint
