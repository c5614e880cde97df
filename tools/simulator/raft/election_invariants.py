"""What must hold of elections and of changes of members, whatever failed.

Owns who granted what to whom, and when a leader was last heard of, by the clock of each replica.
Must not know how a candidate decides.

Invariants judged:
    JV1 One vote of a replica in a term.
    JV2 Nobody campaigns without a majority of trials granted for that term, but for whom the
        leader has told to, and whom all replicas were made with a vote for.
    JV3 Only who votes in a configuration from its known commit on asks for votes, and only with
        a log that a vote may be based on. Who gave its log up votes only where its end is known.
    JV4 While a leader lives, by the clock of the voter, neither a trial nor a vote is granted,
        unless the leader hands over.
    JV5 A leader changes members only behind its own opening, committed, and one at a time; one of
        two voters may remove the other behind a change of learners.
    JV6 A vote that is sent, also the one of a candidate for itself, is flushed.
    JV7 Who knows that it was removed leads no more.

Source: Raft sections 5.2 and 6; thesis sections 4.1 to 4.2.3 and 9.6; Ongaro's correction.
"""

from ringlog.replication.configuration import Configuration
from ringlog.replication.messages import (
    Append,
    Heartbeat,
    Message,
    Reset,
    TimeoutNow,
    Vote,
    VoteAnswer,
)
from ringlog.replication.state import RoleName
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import FIRST_TERM, MAY_VOTE
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.violation import Broken

CAMPAIGNING = set(RoleName) - {RoleName.FOLLOWER, RoleName.LEADER}


class JudgeOfVotes:
    """Of one group."""

    def __init__(self, election_min_ms: int) -> None:
        self._election_min_ms = election_min_ms
        self._votes: dict[tuple[str, int], str] = {}
        self._trials: dict[tuple[str, int], set[str]] = {}
        self._told_to_campaign: set[tuple[str, int]] = set()
        self._heard_ms: dict[str, int] = {}
        # Whether a leader lived whenever a vote was asked for: (voter, candidate, term, trial).
        self._was_led: dict[tuple[str, str, int, bool], bool] = {}

    def on_opened(self, replica: Replica) -> None:
        """Who starts again has heard nobody."""
        self._heard_ms.pop(replica.name, None)

    def on_peer_gone(self, replica: Replica) -> None:
        """It was told that a broker is dead, perhaps its leader's."""
        self._heard_ms.pop(replica.name, None)

    def on_heard(self, replica: Replica, sender: str, message: Message) -> None:
        """A message is about to be handed to it."""
        now_ms, name = replica.node.clock.monotonic_ms(), replica.name
        if isinstance(message, TimeoutNow):
            self._told_to_campaign.add((name, message.term + 1))
        elif isinstance(message, Append | Heartbeat | Reset):
            if message.term >= replica.raft.term:
                self._heard_ms[name] = now_ms
        elif isinstance(message, Vote):
            heard_ms = self._heard_ms.get(name)
            is_led = heard_ms is not None and now_ms - heard_ms < self._election_min_ms
            key = (name, sender, message.term, message.is_trial)
            # A vote may wait for a state, and be granted for the first of two equal requests.
            self._was_led[key] = is_led and self._was_led.get(key, True)

    def on_sent(self, replica: Replica, to: str, message: Message) -> None:
        """Judge what a replica says."""
        match message:
            case VoteAnswer(granted=True):
                self._granted(replica, to, message)
            case Vote():
                self._asked(replica, message)
            case _:
                pass

    def on_configuration(self, replica: Replica) -> None:
        """Judge a change that a leader has appended (JV5)."""
        raft = replica.raft
        if raft.role is not RoleName.LEADER:
            return
        entries = [e for e in replica.log.raft_log.entries if e.term == raft.term]
        # What an earlier leader appended may be committed without this one knowing it.
        pending = [
            e for e in entries if e.kind is EntryKind.CONFIGURATION and e.n >= raft.committed.own
        ]
        if len(pending) > 1 and not _is_left_alone(replica):
            raise Broken("JV5", f"{replica.name} has {len(pending)} changes under way")
        if not pending:
            return
        openings = [e for e in entries if e.kind is EntryKind.TERM_OPENING]
        if openings and openings[0].n >= raft.committed.own:
            raise Broken("JV5", f"{replica.name} changes members before its opening is committed")

    def on_leader(self, replica: Replica) -> None:
        """Judge a leader that is no voter (JV7)."""
        if not self._may_campaign(replica):
            raise Broken("JV7", f"{replica.name} was removed and leads")

    # -- judged

    def _granted(self, replica: Replica, to: str, answer: VoteAnswer) -> None:
        name, term = replica.name, answer.term
        state = replica.raft.state
        if state.no_vote_up_to != MAY_VOTE and state.given_up_end is None:
            raise Broken("JV3", f"{name} votes without a log to base it on")
        if answer.is_trial:
            self._trials.setdefault((to, term), set()).add(name)
        elif self._votes.setdefault((name, term), to) != to:
            raise Broken("JV1", f"{name} votes twice in term {term}")
        else:
            self._judge_flushed(replica, term, to)
        handed_over = (to, term) in self._told_to_campaign and not answer.is_trial
        if self._was_led.get((name, to, term, answer.is_trial)) and not handed_over:
            raise Broken("JV4", f"{name} helps {to} to depose a leader that lives")

    def _asked(self, replica: Replica, request: Vote) -> None:
        name, raft = replica.name, replica.raft
        if raft.role not in CAMPAIGNING:
            return  # it was asked for in an earlier role, and waited for a state
        if raft.state.no_vote_up_to != MAY_VOTE or not self._may_campaign(replica):
            raise Broken("JV3", f"{name} campaigns and may not")
        if request.is_trial:
            return
        if self._votes.setdefault((name, request.term), name) != name:
            raise Broken("JV1", f"{name} votes twice in term {request.term}")
        self._judge_flushed(replica, request.term, name)
        if request.term == FIRST_TERM:
            return
        if request.by_transfer and (name, request.term) in self._told_to_campaign:
            return
        voters = raft.configuration.voters
        trials = self._trials.get((name, request.term), set()) | {name}
        if 2 * len(trials.intersection(voters)) <= len(voters):
            raise Broken("JV2", f"{name} campaigns for term {request.term} without trials")

    @staticmethod
    def _judge_flushed(replica: Replica, term: int, candidate: str) -> None:
        """JV6: what a power cut would leave."""
        state = replica.flushed_state()
        if (state.term, state.voted_for) != (term, candidate) and state.term <= term:
            raise Broken("JV6", f"{replica.name} votes in term {term}, flushed is {state}")

    def _may_campaign(self, replica: Replica) -> bool:
        """JV3, from the log itself: the configuration at the commit, and all behind it."""
        log, raft = replica.log, replica.raft
        start = log.start_state
        at_commit = Configuration.at_base(start)
        for entry in log.raft_log.entries:
            if entry.kind is EntryKind.CONFIGURATION:
                configuration = Configuration.decode(entry.body)
                if entry.n < raft.committed.own:
                    at_commit = configuration
                elif replica.name in configuration.voters:
                    return True
        # While a job moves the base nobody can read the configuration there.
        return start is None or replica.name in at_commit.voters


def _is_left_alone(replica: Replica) -> bool:
    """Whether its last two changes kept two voters as they were, and then removed the other."""
    log = replica.log
    told = [e.body for e in log.raft_log.entries if e.kind is EntryKind.CONFIGURATION]
    configurations = [Configuration.at_base(log.start_state), *map(Configuration.decode, told)]
    before, between, now = (one.voters for one in configurations[-3:])
    # While a job moves the base nobody can read the configuration there.
    return before in {between, ()} and len(between) == 2 and now == (replica.name,)
