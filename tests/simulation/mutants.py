"""Deliberate replication bugs that the Raft simulator must detect.

A mutant replaces one piece of source text in one module. `mutant_trial` applies it in memory, in a
separate process. The text must occur exactly once, so update the mutant when that code changes.
"""

from typing import NamedTuple


class Mutant(NamedTuple):
    name: str
    module: str
    old: str
    new: str
    seed: int = 0
    """A seed that detects the mutant. It is tried first, and saves a search while it still does."""
    simulator: str = "raft"
    """A key of `mutant_trial.SIMULATORS`."""


CANDIDATE = "replication/candidate.py"
FOLLOWER = "replication/follower.py"
LEADER = "replication/leader.py"
RAFT = "replication/raft.py"
STATE = "replication/state.py"
DRIVER = "replication/driver.py"
PROGRESS = "replication/progress.py"
LOG = "storage/log/partition_log.py"
JOB = "storage/log/write_job.py"
RECOVERY = "storage/log/recovery.py"
JOURNAL = "broker/replicas/journal.py"
REPLAY = "storage/journal/replay.py"
SCAN = "storage/journal/scan.py"
PARTITION = "broker/replicas/partition.py"

MUTANTS = (
    # -- elections
    Mutant(
        "a vote is sent before it is durable",
        DRIVER,
        "        if self._saving:\n            self._deferred_sends",
        "        if False:\n            self._deferred_sends",
    ),
    Mutant(
        "a vote is not stored",
        CANDIDATE,
        "        replica.save(msgspec.structs.replace(replica.state, voted_for=candidate))\n",
        "        replica.state = msgspec.structs.replace(replica.state, voted_for=candidate)\n",
    ),
    Mutant(
        "a replica votes twice in one term",
        CANDIDATE,
        "        and replica.state.voted_for in {None, candidate}\n",
        "",
        seed=2,
    ),
    Mutant(
        "a vote is granted regardless of the candidate's log",
        STATE,
        "        if theirs < (self.view.last_term, self.view.end):\n",
        "        if theirs is None:\n",
        seed=3,
    ),
    Mutant(
        "votes compare log ends but not terms",
        STATE,
        "        if theirs < (self.view.last_term, self.view.end):\n",
        "        if end < self.view.end:\n",
        seed=61,
    ),
    Mutant(
        "votes compare logs without their control entries",
        STATE,
        "        if theirs < (self.view.last_term, self.view.end):\n",
        "        if (last_term, end.offset) < (self.view.last_term, self.view.end.offset):\n",
        seed=8,
    ),
    Mutant(
        "a campaign skips the pre-vote",
        FOLLOWER,
        "            campaign(replica, RoleName.PRE_CANDIDATE)\n",
        "            campaign(replica, RoleName.CANDIDATE)\n",
    ),
    Mutant(
        "the preset first election is repeated after a restart",
        RAFT,
        "        is_first = is_untried and has_first_vote\n",
        "        is_first = has_first_vote or is_untried\n",
        seed=26,
    ),
    Mutant(
        "a vote is granted despite a live leader",
        STATE,
        "        return seen is not None and self.now_ms - seen < self.settings.election_min_ms\n",
        "        return False\n",
        seed=2,
    ),
    Mutant(
        "a removed replica campaigns",
        "replication/configuration.py",
        "        return any(member in configuration.voters for "
        "_n, configuration in self._configurations)\n",
        "        return bool(member)\n",
        seed=9,
    ),
    Mutant(
        "a replica votes right after discarding its log",
        STATE,
        "        return self.state.no_vote_up_to == MAY_VOTE\n",
        "        return True\n",
    ),
    Mutant(
        "a vote ignores where the discarded log ended",
        STATE,
        "lost is not None and theirs >= (state.no_vote_up_to, lost)",
        "lost is not None",
        seed=22,
    ),
    # -- leaders
    Mutant(
        "entries of earlier terms are committed by counting replicas",
        LEADER,
        "        if position > replica.commit and position >= self.term_start_end:\n",
        "        if position > replica.commit:\n",
        seed=1,
    ),
    Mutant(
        "a leader counts its own unflushed entries",
        LEADER,
        "            return self._replica.stored or LOG_BEGIN\n",
        "            return self._replica.view.end\n",
    ),
    Mutant(
        "learners count towards the majority",
        LEADER,
        "            position = reached_by_majority(map(self._match_of, current.voters))\n",
        "            position = reached_by_majority(map(self._match_of, current.members))\n",
        seed=43,
    ),
    Mutant(
        "a leader keeps the match position of a discarded log",
        PROGRESS,
        "                self.match, self.clean = LOG_BEGIN, 0\n",
        "                self.clean = 0\n",
    ),
    Mutant(
        "a leader does not check its quorum",
        LEADER,
        "                replica.follow(None)\n                return\n",
        "                pass\n",
    ),
    Mutant(
        "the leader of two voters steps down when isolated",
        LEADER,
        "        return replica.commit >= self.term_start_end and replica.history.is_one_of",
        "        return replica.commit < self.term_start_end and replica.history.is_one_of",
    ),
    Mutant(
        "the membership changes before the term's opening entry commits",
        RAFT,
        "        if replica.commit < leader.term_start_end:\n",
        "        if False:\n",
        seed=5,
    ),
    Mutant(
        "two membership changes run at once",
        RAFT,
        "        if replica.history.is_pending and not is_left_alone:\n",
        "        if False:\n",
        seed=9,
    ),
    Mutant(
        "a removed leader does not step down",
        LEADER,
        "                self._step_down_after_removal()\n                return\n",
        "                pass\n",
        seed=53,
    ),
    Mutant(
        "a leader confirms its leadership without asking the followers",
        LEADER,
        "        self._confirmations.append((self._round + 1, ticket))\n",
        "        self._replica.perform(Confirmed(ticket, ok=True))\n        return\n",
    ),
    Mutant(
        "a leader confirms its leadership before its opening entry commits",
        LEADER,
        "        if self._replica.commit < self.term_start_end:\n"
        "            self._replica.perform(Confirmed(ticket, ok=False))\n            return\n",
        "",
    ),
    Mutant(
        "lost entries are not resent",
        LEADER,
        "        is_behind = progress.match < replica.view.end and progress.is_stuck()\n",
        "        is_behind = False\n",
    ),
    # -- followers
    Mutant(
        "a late, short append truncates the log",
        FOLLOWER,
        "        is_new = self._append_entries(entries, Offset(message.horizon), message.age)\n",
        "        is_new = self._append_entries(entries, Offset(message.horizon), message.age)\n"
        "        if max(message.end, replica.commit) < view.end:\n"
        "            self._truncate(max(message.end, replica.commit))\n",
    ),
    Mutant(
        "a follower acks entries that it has not verified",
        FOLLOWER,
        "        return stored if stored <= verified else verified\n",
        "        return stored\n",
        seed=2,
    ),
    Mutant(
        "the verified position is kept across terms",
        STATE,
        "        self.save(msgspec.structs.replace(self.state, term=term, voted_for=voted_for))\n"
        "        self.verified = LOG_BEGIN\n",
        "        self.save(msgspec.structs.replace(self.state, term=term, voted_for=voted_for))\n",
        seed=5,
    ),
    Mutant(
        "the commit position is not capped by the verified position",
        FOLLOWER,
        "        replica.commit_to(min(commit, replica.verified))\n",
        "        replica.commit_to(min(commit, replica.view.end))\n",
        seed=13,
    ),
    Mutant(
        "stale entries after the previous position are taken for the leader's",
        FOLLOWER,
        "view.term_of_entry(entry.begin) != entry.term:\n",
        "view.term_of_entry(entry.begin) > entry.term:\n",
    ),
    Mutant(
        "the previous position is compared without control entries",
        "replication/log_view.py",
        "        return raft_log.contains(position, self._log.end) and "
        "raft_log.term_before(position) == term\n",
        "        return position <= self._log.end and "
        "raft_log.epoch_at(Offset(position.offset - 1)) == term\n",
    ),
    Mutant(
        "a truncated configuration stays in effect",
        FOLLOWER,
        "        replica.history.truncate(position.own)\n",
        "",
        seed=7,
    ),
    Mutant(
        "a reset is applied although the log contains its base",
        FOLLOWER,
        "            base <= replica.commit or view.matches(base, start.term_before)\n",
        "            base <= LOG_BEGIN\n",
        seed=147,
    ),
    Mutant(
        "a reset is acked before it is durable",
        FOLLOWER,
        "        replica.stored = self._last_acked = None\n",
        "        replica.stored, self._last_acked = base, None\n",
        seed=1,
    ),
    Mutant(
        "a rebuilding replica votes before it has the committed entries",
        FOLLOWER,
        "        if self._ackable() < target:\n            return\n",
        "        target = min(target, self._ackable())\n",
        seed=1,
    ),
    Mutant(
        "a rebuilding replica votes without the leader confirming its incarnation",
        FOLLOWER,
        "        replica.commit_to(min(commit, replica.verified))\n"
        "        replica.view.trim_cache(replica.commit.offset)\n",
        "        replica.commit_to(min(commit, replica.verified))\n"
        "        self._catch_up_target = min(commit, self._catch_up_target or commit)\n",
        seed=84,
    ),
    Mutant(
        "a rebuilding replica does not compare the confirmed incarnation",
        FOLLOWER,
        "        if message.life == self._replica.state.life and self._catch_up_target is None:\n",
        "        if self._catch_up_target is None:\n",
        seed=88,
    ),
    Mutant(
        "a rebuilding replica votes before the leader's opening entry commits",
        FOLLOWER,
        "        if replica.view.term_before(max(target, replica.view.base)) == replica.term:\n",
        "        if replica.term >= replica.state.no_vote_up_to:\n",
    ),
    Mutant(
        "a rebuilding replica never regains its vote within the term",
        FOLLOWER,
        "        if target is None or replica.may_vote or replica.stored is None:\n",
        "        if target is None or replica.may_vote or replica.stored is None or "
        "replica.term <= replica.state.no_vote_up_to:\n",
    ),
    # -- sleep
    Mutant(
        "a silent broker wakes no groups",
        "broker/peers/heartbeats.py",
        "            self._wake(self._generations.popitem(last=False)[0])\n",
        "            self._generations.popitem(last=False)\n",
        seed=14,
    ),
    Mutant(
        "closing a sleeping replica wakes nobody",
        RAFT,
        "            self._replica.liveness.invalidate()\n",
        "            pass\n",
        seed=14,
    ),
    Mutant(
        "a woken follower does not restart its election timer",
        STATE,
        "        self.deadline_ms = self._contact_ms + self._timeout_ms\n",
        "",
        seed=14,
    ),
    # -- the log and its write order
    Mutant(
        "a flush that started before a truncation counts",
        LOG,
        "        if mark is None or job.truncations != self.truncations:\n",
        "        if mark is None:\n",
        seed=6,
    ),
    Mutant(
        "a truncation keeps the control entries at its offset",
        LOG,
        "        self.raft_log.truncate(position.own)\n",
        "        self.raft_log.truncate(self.raft_log.highest_at(offset).own)\n",
        seed=1,
    ),
    Mutant(
        "a truncation drops the control entries at its offset",
        LOG,
        "        self.raft_log.truncate(position.own)\n",
        "        self.raft_log.truncate(self.raft_log.lowest_at(offset).own)\n",
        seed=2,
    ),
    Mutant(
        "a truncation does not lower the durable mark",
        JOB,
        "        if self._mark.position < disk.marked:\n            disk.set_mark(self._mark)\n",
        "        disk.marked = min(disk.marked, self._mark.position)\n",
    ),
    Mutant(
        "segments are deleted before start-state is stored",
        JOB,
        "            disk.save_start(self._new_start(disk))\n",
        "            disk.deleted.add(self._dropped)\n"
        "            disk.save_start(self._new_start(disk))\n",
        seed=44,
    ),
    Mutant(
        "start-state keeps the old configuration",
        JOB,
        "members = self._configuration or Members(",
        "members = Members(",
        seed=26,
    ),
    Mutant(
        "start-state keeps the old producers",
        JOB,
        "            producers=producers.compressed(),\n",
        "            producers=old.producers,\n",
        seed=42,
    ),
    Mutant(
        "control entries at the base are trimmed with the segments below it",
        LOG,
        "        base = self.raft_log.lowest_at(dropped[-1].next_offset)\n",
        "        base = self.raft_log.highest_at(dropped[-1].next_offset)\n",
        seed=8,
    ),
    Mutant(
        "a reset in progress is not flagged on disk",
        JOB,
        "        disk.save_start(msgspec.structs.replace(self.start, reset_under_way=True))\n"
        "        finish_reset(disk, self._active)\n",
        "        disk.start = msgspec.structs.replace(self.start, reset_under_way=True)\n"
        "        finish_reset(disk, self._active)\n",
        seed=112,
    ),
    Mutant(
        "recovery truncates only in memory",
        RECOVERY,
        "    disk.replace_control(raft_log.encode(seed=disk.files.seed))\n",
        "    disk.open_raft_log(len(raft_log.encode(seed=disk.files.seed)))\n",
        seed=9,
    ),
    Mutant(
        "recovery trusts data that may exist only in the page cache",
        "storage/log/segment_recovery.py",
        "            discard_failed_writes(file, mark.bytes_in(base))\n",
        "            pass\n",
        seed=24,
        simulator="journal",
    ),
    Mutant(
        "corruption below the durable mark is taken for a torn tail",
        RECOVERY,
        "    _check_mark(disk, mark, control, control_count, found, report.end)\n",
        "    if report.end < mark.position:\n        disk.set_mark(mark_at(report.end, "
        "found.segments[-1]))\n",
    ),
    Mutant(
        "truncated batches stay in the producer state",
        LOG,
        "        self._history.truncate(offset)\n",
        "",
        seed=2,
    ),
    # -- responses to clients
    Mutant(
        "a produce request is acked before it commits",
        PARTITION,
        "        if end <= self._driver.committed:\n",
        "        if end > self._driver.committed:\n"
        "            _complete_all(self._commit_waits.release(end))\n",
    ),
    Mutant(
        "a deposed leader acks its waiting requests",
        PARTITION,
        "        if self._was_leader:\n            self.end_waits(",
        "        if self._was_leader:\n            _complete_all(self._commit_waits.drain())\n"
        "            self.end_waits(",
    ),
    Mutant(
        "duplicates are appended again",
        PARTITION,
        "        original = producers.check(header)\n",
        "        original = None\n",
    ),
    Mutant(
        "a duplicate is acked before its original commits",
        PARTITION,
        "            return Produced(original, Position(end, 0), is_duplicate=True)\n",
        "            return Produced(original, Position(Offset(0), 0), is_duplicate=True)\n",
    ),
    Mutant(
        "uncommitted records can be read",
        PARTITION,
        "        return self._driver.committed.offset\n",
        "        return self.log.end.offset\n",
        seed=14,
    ),
    Mutant(
        "a new log start offset is acked before it commits",
        PARTITION,
        "        self._log_start_waits.add(Position(before_offset, 0), wait)\n",
        "        wait.on_complete(None)\n",
        seed=5,
    ),
    Mutant(
        "batches from the leader reserve no memory",
        DRIVER,
        "                    self._require_owner().on_batch_received(effect.size_bytes)\n",
        "                    pass\n",
    ),
    Mutant(
        "a write job that ran out of space is never retried",
        DRIVER,
        "        if self._job is not None and self._job_needs_space:\n",
        "        if False:\n",
        seed=76,
    ),
    # -- the journal
    Mutant(
        "a journal frame is not flushed",
        "storage/fs/synced.py",
        "        self._file.sync()\n",
        "        pass\n",
        simulator="raft with journal",
    ),
    Mutant(
        "a half of the journal is reused without a checkpoint",
        JOURNAL,
        "                if left.pop().write_tail(start_next):\n",
        "                if not left.pop():\n",
        seed=31,
        simulator="raft with journal",
    ),
    Mutant(
        "a truncation does not void journal entries",
        "storage/log/tail.py",
        "        if self.marks_at_once:\n",
        "        if False:\n",
        seed=2,
        simulator="journal",
    ),
    Mutant(
        "a journal write counts although the log was truncated meanwhile",
        LOG,
        "        if self._journaled_at == self.truncations:\n",
        "        if True:\n",
        seed=5,
        simulator="journal",
    ),
    Mutant(
        "replayed batches are not flushed",
        REPLAY,
        "in_segment)\n            if flush:\n",
        "in_segment)\n            if False:\n",
        seed=92,
        simulator="journal",
    ),
    Mutant(
        "replay writes to the cached pages of a failed flush",
        REPLAY,
        "                discard_failed_writes(file, in_segment[0].entry.position)\n",
        "                pass\n",
        seed=11,
        simulator="journal",
    ),
    Mutant(
        "void journal entries are replayed",
        REPLAY,
        "        sequence = marks.sequence(key) or newest.mark_sequence\n",
        "        sequence = 0\n",
        seed=1,
        simulator="raft with journal",
    ),
    Mutant(
        "damage in the journal passes for a torn write",
        SCAN,
        "        elif is_confirmed:\n",
        "        elif False:\n",
        seed=11,
        simulator="raft with journal",
    ),
    Mutant(
        "a torn journal write passes for damage",
        SCAN,
        "is_confirmed=is_confirmed",
        "is_confirmed=True",
        seed=7,
        simulator="journal",
    ),
    Mutant(
        "a journal write that found no space counts",
        DRIVER,
        "        if error is None:\n            self._log.on_journaled()",
        "        if type(error) in (type(None), DiskFull):\n            self._log.on_journaled()",
        seed=8,
        simulator="journal",
    ),
    Mutant(
        "the journal forgets the batches of an abandoned log",
        JOURNAL,
        "        self._replay.add(entry, batches)\n",
        "        pass\n",
        seed=0,
        simulator="journal",
    ),
)
