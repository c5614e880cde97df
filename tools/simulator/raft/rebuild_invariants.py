"""What must hold of replicas that gave their log up: of their acks, and of their votes.

Owns on which acks of which life a commit rests, as one who sees every message knows it. Must not
know when a replica takes itself to be whole again.

Invariants judged:
    JL1 Who may vote again holds, flushed, all that was committed in earlier terms, and all that
        was committed in this term with an ack of an earlier life of its log.
    JL2 Nothing is committed later with an ack of an earlier life, unless it is held there.

Source: ringlog's raft-log rules, "A log that is given up".
"""

from typing import NamedTuple

from ringlog.replication.messages import Accepted, HeartbeatAnswer, Message, Refused
from ringlog.replication.state import RoleName
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.storage.types import LOG_BEGIN, Position
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.violation import Broken


class Commit(NamedTuple):
    """A commit position that nobody knew before."""

    end: Position
    term: int
    lives: dict[str, int]
    """Whose acks its leader had heard, each of the newest life that it had heard of."""


class JudgeOfLives:
    """Of one group.

    Attributes:
        lifted: how often a replica was allowed to vote again.
    """

    def __init__(self) -> None:
        self.lifted = 0
        self._heard: dict[tuple[str, int], dict[str, tuple[int, Position]]] = {}
        self._commits: list[Commit] = []
        self._barred: set[str] = set()
        self._whole: dict[str, tuple[int, Replica]] = {}
        """Who may vote again, and since which life."""

    def on_heard(self, replica: Replica, sender: str, message: Message) -> None:
        """A message is about to be handed to it."""
        if not isinstance(message, Accepted | HeartbeatAnswer | Refused):
            return
        told = self._heard.setdefault((replica.name, message.term), {})
        life, stored = told.get(sender, (message.life, LOG_BEGIN))
        if message.life > life:
            life, stored = message.life, LOG_BEGIN
        if message.life == life and not isinstance(message, Refused):
            stored = max(stored, message.stored)
        told[sender] = life, stored

    def on_commit(self, replica: Replica) -> None:
        """It knows more to be committed than anybody did."""
        end, term = replica.raft.committed, replica.raft.term
        lives: dict[str, int] = {}
        if replica.raft.role is RoleName.LEADER:
            told = self._heard.get((replica.name, term), {})
            lives = {name: life for name, (life, stored) in told.items() if stored >= end}
        self._commits.append(Commit(end, term, lives))
        for name, life in lives.items():
            now, other = self._whole.get(name, (life, replica))
            if now > life and other.log.durable < end:
                raise Broken("JL2", f"{end} rests on an ack of {name} from before its loss")

    def on_event(self, replica: Replica) -> None:
        """See whether it may vote again (JL1)."""
        name, state = replica.name, replica.raft.state
        if state.no_vote_up_to != MAY_VOTE:
            self._barred.add(name)
            self._whole.pop(name, None)
        elif name in self._barred:
            self._barred.discard(name)
            self.lifted += 1
            self._whole[name] = state.life, replica
            for commit in self._commits:
                rests = commit.term < state.term or commit.lives.get(name, state.life) < state.life
                if rests and commit.end > replica.log.durable:
                    raise Broken("JL1", f"{name} votes again without {commit.end}")
