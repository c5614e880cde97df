"""Whether this broker is registered, and what to do about it.

Owns the state, the own timer and the judgement on a node that has our id. Must not know kazoo:
`registry.zookeeper.membership` reads and writes the nodes.

Invariants:
    RG1 Nobody is registered longer than ZooKeeper may believe it: the own timer, two thirds of
        the session, runs from when the last answered request was *sent*. ZooKeeper drops the
        node at the earliest one session after it received that request.
    RG2 A node with our id is ours only if this process made it, in this session. One that exists
        is never taken for a success.
    RG3 Another directory's node is never touched. Our own dead session's vanishes by itself.
    RG5 Whoever else told the others the very addresses that this process has bound is dead: its
        data directory was wiped since. Should it live after all, it is refused after the wait.
    RG4 Where another process stays registered with our data directory, two of them would take
        records for the same partitions: who was registered before it has to end.

| a node with our id is             | then it is | what to do                                     |
|-----------------------------------|------------|------------------------------------------------|
| absent                            | ABSENT     | make it                                        |
| this process's, this session's    | OURS       | nothing: registered                            |
| this directory's, another session | DEAD_SELF  | wait for its end, 2 x session + 2 s; refuse*   |
| another's, at our bound addresses | WIPED_SELF | wait likewise; refuse*                         |
| another directory's               | OTHER      | refuse                                         |
| not to be read                    | UNREADABLE | refuse                                         |

(* At once if another run made it after this run was registered: that run cannot be an earlier one.)

| phase        | CREATE done, OURS | .._SELF   | OTHER, UNREADABLE | own timer, session lost |
|--------------|-------------------|-----------|-------------------|-------------------------|
| UNREGISTERED | REGISTERED        | WAITING   | REFUSED           | UNREGISTERED            |
| WAITING      | REGISTERED        | WAITING*  | REFUSED           | WAITING                 |
| REGISTERED   | REGISTERED        | WAITING   | REFUSED           | EXPIRED                 |
| EXPIRED      | REGISTERED        | WAITING   | REFUSED           | EXPIRED                 |
| REFUSED      | REGISTERED        | WAITING*  | REFUSED           | REFUSED                 |

(* REFUSED once the wait is over.)

Source: Apache Curator, TN14 (session and connection loss); KAFKA-14845 (re-registration).
"""

import enum
from typing import Final

from ringlog.registry.model import BrokerInfo

ID_HINT: Final = "give each broker its own broker_id (--id) and data directory (--data-dir)"
NEVER: Final = 1 << 62
GRACE_MS: Final = 2_000


class Phase(enum.Enum):
    """Where this broker is with its registration."""

    UNREGISTERED = "unregistered"
    WAITING = "waiting for its own dead session"
    REGISTERED = "registered"
    EXPIRED = "expired"
    REFUSED = "refused"


class Seen(enum.Enum):
    """What stands at `brokers/ids/<our id>`."""

    ABSENT = "absent"
    OURS = "ours"
    DEAD_SELF = "our dead session's"
    WIPED_SELF = "our dead session's, with a data directory that is gone"
    OTHER = "another broker's"
    UNREADABLE = "not to be read"


class Do(enum.Enum):
    """What the shell does next."""

    CREATE = "create"
    NOTHING = "nothing"
    WAIT = "wait"
    REFUSE = "refuse"


_PHASES: Final = {
    Seen.OURS: (Phase.REGISTERED, Do.NOTHING),
    Seen.DEAD_SELF: (Phase.WAITING, Do.WAIT),
    Seen.WIPED_SELF: (Phase.WAITING, Do.WAIT),
    Seen.OTHER: (Phase.REFUSED, Do.REFUSE),
    Seen.UNREADABLE: (Phase.REFUSED, Do.REFUSE),
}


class Registration:
    """The state machine of one broker. Times are monotonic milliseconds."""

    def __init__(self, me: BrokerInfo, *, session_timeout_ms: int, has_bound: bool = False) -> None:
        """Not registered yet.

        Args:
            me: what others are told of this broker.
            session_timeout_ms: what ZooKeeper is asked for.
            has_bound: whether the endpoints in `me` are those that this process has bound, and
                not names or addresses that lead here by some way (RG5).
        """
        self.phase = Phase.UNREGISTERED
        self.trouble = ""
        """Why it is WAITING or REFUSED, a sentence."""
        self.hint = ""
        """The next step."""
        self.runs_twice = False
        """Whether another process has our data directory, or a copy, and is registered (RG4)."""
        self._me = me
        self._session_timeout_ms = session_timeout_ms
        self._has_bound = has_bound
        self._last_sent_ms = 0
        self._waiting_since_ms: int | None = None

    @property
    def is_registered(self) -> bool:
        """Whether others may count on this broker's node."""
        return self.phase is Phase.REGISTERED

    @property
    def longest_wait_ms(self) -> int:
        """How long the node of our own dead session is waited for."""
        return 2 * self._session_timeout_ms + GRACE_MS

    def on_session(self, timeout_ms: int) -> None:
        """A session was agreed on; ZooKeeper may have made it shorter than asked for."""
        self._session_timeout_ms = timeout_ms

    def on_round_trip(self, sent_ms: int) -> None:
        """A request sent at `sent_ms` was answered."""
        self._last_sent_ms = max(self._last_sent_ms, sent_ms)

    def on_seen(
        self,
        node: BrokerInfo | None,
        *,
        owner: int,
        session: int,
        sent_ms: int,
        is_later: bool = False,
    ) -> Do:
        """What stands at our id: asked at `sent_ms` in `session`; `owner` is its session.

        `is_later`: it was made after the last node of this run.
        """
        if sent_ms - self._last_sent_ms > GRACE_MS:
            # ZooKeeper was away, and gives all sessions their whole time again.
            self._waiting_since_ms = None
        self.on_round_trip(sent_ms)
        if node is None:
            return Do.CREATE
        if node.boot_id == self._me.boot_id and owner == session:
            seen = Seen.OURS
        elif self._me.directory_id in {"", node.directory_id} or node.boot_id == self._me.boot_id:
            seen = Seen.DEAD_SELF
        elif not is_later and self._has_bound and _places(node) == _places(self._me):
            seen = Seen.WIPED_SELF
        else:
            seen = Seen.OTHER
        return self._enter(seen, node, sent_ms, is_later=is_later)

    def on_unreadable(self, why: str, *, sent_ms: int) -> Do:
        """The node at our id cannot be read."""
        self.on_round_trip(sent_ms)
        do = self._enter(Seen.UNREADABLE, None, sent_ms)
        self.trouble = f"{why}; this broker cannot register while it is there"
        return do

    def on_created(self, *, sent_ms: int) -> None:
        """ZooKeeper says that it made our node, asked at `sent_ms`."""
        self.on_round_trip(sent_ms)
        self._enter(Seen.OURS, None, sent_ms)

    def on_session_lost(self) -> None:
        """ZooKeeper has ended the session, or our client has."""
        if self.phase is Phase.REGISTERED:
            self.phase = Phase.EXPIRED

    def on_left(self) -> None:
        """We took our node away."""
        self.phase = Phase.UNREGISTERED

    def next_deadline_ms(self) -> int:
        """When the own timer ends; NEVER while not registered."""
        if not self.is_registered:
            return NEVER
        return self._last_sent_ms + self._session_timeout_ms * 2 // 3

    def on_deadline(self, now_ms: int) -> bool:
        """Whether the own timer has just ended: this broker is registered no longer (RG1)."""
        if now_ms < self.next_deadline_ms():
            return False
        self.phase = Phase.EXPIRED
        return True

    def _enter(
        self, seen: Seen, node: BrokerInfo | None, now_ms: int, *, is_later: bool = False
    ) -> Do:
        self.phase, do = _PHASES[seen]
        self.trouble, self.hint, self.runs_twice = "", ID_HINT, False
        if seen not in {Seen.DEAD_SELF, Seen.WIPED_SELF}:
            self._waiting_since_ms = None
        elif self._waiting_since_ms is None:
            self._waiting_since_ms = now_ms
        if seen is Seen.OTHER and node is not None:
            self._refuse(node)
        elif seen is Seen.WIPED_SELF and node is not None:
            if not self._is_overdue(now_ms):
                return self._wait(f" from another data directory ({node.directory_id})")
            do = self._refuse(node)
        elif seen is Seen.DEAD_SELF:
            do = self._wait_for_self(node, now_ms, is_later=is_later)
        return do

    def _refuse(self, node: BrokerInfo) -> Do:
        self.phase = Phase.REFUSED
        self.trouble = (
            f"broker id {self._me.broker_id} is taken by the live broker at {node.endpoint} "
            f"(data directory {node.directory_id})"
        )
        return Do.REFUSE

    def _is_overdue(self, now_ms: int) -> bool:
        assert self._waiting_since_ms is not None, "it waits"
        return now_ms - self._waiting_since_ms >= self.longest_wait_ms

    def _wait(self, whence: str = "") -> Do:
        self.trouble = (
            f"an earlier run of broker {self._me.broker_id} is still registered{whence}; ZooKeeper "
            f"drops it when its session ends"
        )
        self.hint = f"nothing to do: that takes {self.longest_wait_ms // 1000} s at most"
        return Do.WAIT

    def _wait_for_self(self, node: BrokerInfo | None, now_ms: int, *, is_later: bool) -> Do:
        is_other_run = node is not None and node.boot_id != self._me.boot_id
        is_overdue = self._is_overdue(now_ms)
        if not is_overdue and not (is_other_run and is_later):
            return self._wait()
        self.phase = Phase.REFUSED
        self.runs_twice = is_other_run
        at = f" at {node.endpoint}" if node is not None else ""
        how = f"and stays so beyond {self.longest_wait_ms} ms" if is_overdue else "by a later run"
        self.trouble = (
            f"broker {self._me.broker_id} is registered from this data directory{at}, {how}: is "
            f"the data directory in use twice, or copied?"
        )
        if is_other_run:
            self.hint = (
                "stop one of the two for good; a broker that is to join the cluster starts with an "
                "empty data directory (--data-dir), not with a copy"
            )
        return Do.REFUSE


def _places(broker: BrokerInfo) -> tuple[str, str]:
    """Where clients and brokers are told to find it."""
    return broker.endpoint, broker.peer_endpoint
