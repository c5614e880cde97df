"""Checks the rules of Raft elections and membership changes.

- JV2: A replica campaigns only after a majority has granted its pre-vote for that term. The
  exceptions are leadership transfers and the first term, whose votes are preset when the replicas
  are created.
- JV3: A replica requests votes only if it is a voter in the configuration at its commit position or
  in a later one, and is not rebuilding a discarded log. A replica that is rebuilding its log votes
  only if it knows where the discarded log ended.
- JV4: A replica that has heard from a leader within the minimum election timeout, by its own clock,
  grants no pre-vote or vote, except in a leadership transfer.
- JV5: A leader changes the membership one step at a time, and only after the opening entry of its
  term has committed. As an exception, one of two voters may remove the other while a change to the
  learners is pending, and a sole voter may add a learner together with the opening entry.
- JV7: A leader steps down once it knows that its removal has committed.

Sources: sections 5.2 and 6 of the Raft paper, sections 4.1 to 4.2.3 and 9.6 of Ongaro's thesis, and
his later correction to single-server membership changes.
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
from ringlog.tools.simulator.committed_log import CommittedLog
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.violation import Violation

CAMPAIGNING = set(RoleName) - {RoleName.FOLLOWER, RoleName.LEADER}


class ElectionChecker:
    """Checks the elections and membership changes of one Raft group."""

    def __init__(self, log: CommittedLog, election_min_ms: int) -> None:
        self._log = log
        self._election_min_ms = election_min_ms
        self._pre_votes: dict[tuple[str, int], set[str]] = {}
        self._transfer_targets: set[tuple[str, int]] = set()
        self._heard_ms: dict[str, int] = {}
        # Whether the voter had a live leader every time that it received this request. The key is
        # (voter, candidate, term, is pre-vote).
        self._had_live_leader: dict[tuple[str, str, int, bool], bool] = {}

    def on_opened(self, replica: Replica) -> None:
        """Forget when a restarted replica last heard from a leader."""
        self._heard_ms.pop(replica.name, None)

    def on_peer_gone(self, replica: Replica) -> None:
        """Forget the replica's last leader contact, since the dead peer may be its leader.

        It may then answer a pre-vote again that it has refused, but never a vote.
        """
        self._heard_ms.pop(replica.name, None)
        for key in self._had_live_leader:
            voter, _candidate, _term, is_pre_vote = key
            if voter == replica.name and is_pre_vote:
                self._had_live_leader[key] = False

    def on_received(self, replica: Replica, sender: str, message: Message) -> None:
        """Record a message that is about to be delivered to the replica."""
        now_ms, name = replica.node.clock.monotonic_ms(), replica.name
        if isinstance(message, TimeoutNow):
            self._transfer_targets.add((name, message.term + 1))
        elif isinstance(message, Append | Heartbeat | Reset):
            if message.term >= replica.raft.term:
                self._heard_ms[name] = now_ms
        elif isinstance(message, Vote):
            heard_ms = self._heard_ms.get(name)
            is_led = heard_ms is not None and now_ms - heard_ms < self._election_min_ms
            key = (name, sender, message.term, message.is_trial)
            # A granted vote waits for a flush, so it may answer the first of two equal requests.
            self._had_live_leader[key] = is_led and self._had_live_leader.get(key, True)

    def on_sent(self, replica: Replica, to: str, message: Message) -> None:
        """Check a vote request or a granted vote that the replica sends."""
        match message:
            case VoteAnswer(granted=True):
                self._check_grant(replica, to, message)
            case Vote():
                self._check_request(replica, message)
            case _:
                pass

    def on_configuration(self, replica: Replica) -> None:
        """Check the membership changes that a leader has appended (JV5)."""
        raft = replica.raft
        if raft.role is not RoleName.LEADER:
            return
        entries = [e for e in replica.log.raft_log.entries if e.term == raft.term]
        # Count only this term's entries. Earlier ones may be committed without this leader knowing.
        pending = [
            e for e in entries if e.kind is EntryKind.CONFIGURATION and e.n >= raft.committed.own
        ]
        if len(pending) > 1 and not _removed_other_voter(replica):
            raise Violation(
                "JV5", f"{replica.name} has {len(pending)} uncommitted membership changes"
            )
        if not pending:
            return
        openings = [e for e in entries if e.kind is EntryKind.TERM_OPENING]
        was_alone = raft.configuration.voters == (replica.name,) and replica.has_resumed_term
        if openings and openings[0].n >= raft.committed.own and not was_alone:
            raise Violation(
                "JV5", f"{replica.name} changed the membership before committing in its term"
            )

    def on_leader(self, replica: Replica) -> None:
        """Check a leader that is not a voter in its latest configuration (JV7)."""
        if not self._may_campaign(replica):
            raise Violation("JV7", f"{replica.name} still leads after its removal")

    # -- checks

    def _check_grant(self, replica: Replica, to: str, answer: VoteAnswer) -> None:
        name, term = replica.name, answer.term
        state = replica.raft.state
        if state.no_vote_up_to != MAY_VOTE and state.given_up_end is None:
            raise Violation("JV3", f"{name} voted without knowing where its discarded log ended")
        if answer.is_trial:
            self._pre_votes.setdefault((to, term), set()).add(name)
        else:
            self._log.on_vote(name, term, to, replica.flushed_state())
        handed_over = (to, term) in self._transfer_targets and not answer.is_trial
        if self._had_live_leader.get((name, to, term, answer.is_trial)) and not handed_over:
            raise Violation("JV4", f"{name} voted for {to} although it has a live leader")

    def _check_request(self, replica: Replica, request: Vote) -> None:
        name, raft = replica.name, replica.raft
        if raft.role not in CAMPAIGNING:
            return  # the request is from an earlier role and was waiting for a flush
        if raft.state.no_vote_up_to != MAY_VOTE or not self._may_campaign(replica):
            raise Violation("JV3", f"{name} campaigned although it is not eligible")
        if request.is_trial:
            return
        self._log.on_vote(name, request.term, name, replica.flushed_state())
        if request.term == FIRST_TERM:
            return
        if request.by_transfer and (name, request.term) in self._transfer_targets:
            return
        voters = raft.configuration.voters
        pre_votes = self._pre_votes.get((name, request.term), set()) | {name}
        if 2 * len(pre_votes.intersection(voters)) <= len(voters):
            raise Violation(
                "JV2", f"{name} campaigned in term {request.term} without a pre-vote majority"
            )

    def _may_campaign(self, replica: Replica) -> bool:
        """Return True if the log lists the replica as a voter at or after its commit position."""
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
        # The configuration at the log's base is unavailable while a write job moves the base.
        return start is None or replica.name in at_commit.voters


def _removed_other_voter(replica: Replica) -> bool:
    """Return True if the last two changes kept both voters and then removed the other one."""
    log = replica.log
    told = [e.body for e in log.raft_log.entries if e.kind is EntryKind.CONFIGURATION]
    configurations = [Configuration.at_base(log.start_state), *map(Configuration.decode, told)]
    before, between, now = (one.voters for one in configurations[-3:])
    # The configuration at the log's base is unavailable while a write job moves the base.
    return before in {between, ()} and len(between) == 2 and now == (replica.name,)
