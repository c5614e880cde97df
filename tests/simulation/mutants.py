"""Deliberate bugs of replication, each of which the raft world has to find.

A mutant is a replacement in the source of one module, made in memory by a process of its own
(`mutant_trial`). Its text must be there exactly once: else the table is stale. `rules` names the
invariants that may fire: of the judges in `tools/simulator`, or `ERR` for an assertion of the
code itself.
"""

from typing import NamedTuple

FEW_SEEDS = 100
"""Mutants known to be caught within so many seeds are tried by every test run.

Most need one to ten, but which ones need more changes with every draw that the product adds."""


class Mutant(NamedTuple):
    name: str
    module: str
    old: str
    new: str
    is_quick: bool = True
    """Whether it is caught within `FEW_SEEDS`."""


ELECTION = "replication/candidate.py"
FOLLOWING = "replication/follower.py"
LEADING = "replication/leader.py"
RAFT = "replication/raft.py"
REPLICA = "replication/state.py"
DRIVER = "replication/driver.py"
PROGRESS = "replication/progress.py"
LOG = "storage/log/partition_log.py"
JOB = "storage/log/write_job.py"
RECOVERY = "storage/log/recovery.py"
PARTITION = "broker/replicas/partition.py"

MUTANTS = (
    # -- elections
    Mutant(
        "a vote is sent before it is durable",
        DRIVER,
        "        if self._saving:\n            self._held",
        "        if False:\n            self._held",
    ),
    Mutant(
        "a vote is not stored",
        ELECTION,
        "        replica.save(msgspec.structs.replace(replica.state, voted_for=candidate))\n",
        "        replica.state = msgspec.structs.replace(replica.state, voted_for=candidate)\n",
    ),
    Mutant(
        "two votes in one term",
        ELECTION,
        "        and replica.state.voted_for in {None, candidate}\n",
        "",
    ),
    Mutant(
        "a vote whatever the candidate's log holds",
        REPLICA,
        "        if theirs < (self.view.last_term, self.view.end):\n",
        "        if theirs is None:\n",
    ),
    Mutant(
        "logs are compared by their end alone",
        REPLICA,
        "        if theirs < (self.view.last_term, self.view.end):\n",
        "        if end < self.view.end:\n",
        is_quick=False,
    ),
    Mutant(
        "logs are compared without own entries",
        REPLICA,
        "        if theirs < (self.view.last_term, self.view.end):\n",
        "        if (last_term, end.offset) < (self.view.last_term, self.view.end.offset):\n",
    ),
    Mutant(
        "no trial before a campaign",
        FOLLOWING,
        "            campaign(replica, RoleName.PRE_CANDIDATE)\n",
        "            campaign(replica, RoleName.CANDIDATE)\n",
    ),
    Mutant(
        "the first votes are asked for again after a restart",
        RAFT,
        "        is_first = is_untried and has_first_vote\n",
        "        is_first = has_first_vote or is_untried\n",
    ),
    Mutant(
        "a living leader is deposed",
        REPLICA,
        "        return seen is not None and self.now_ms - seen < self.settings.election_min_ms\n",
        "        return False\n",
    ),
    Mutant(
        "who is removed campaigns",
        "replication/configuration.py",
        "        return any(member in configuration.voters for _n, configuration in self._kept)\n",
        "        return bool(member)\n",
    ),
    Mutant(
        "who gave its log up votes at once",
        REPLICA,
        "        return self.state.no_vote_up_to == MAY_VOTE\n",
        "        return True\n",
        is_quick=False,
    ),
    Mutant(
        "where a log ended that was given up does not matter to a vote",
        REPLICA,
        "lost is not None and theirs >= (state.no_vote_up_to, lost)",
        "lost is not None",
        is_quick=False,
    ),
    # -- what a leader commits
    Mutant(
        "entries of earlier terms are committed by counting",
        LEADING,
        "        if position > replica.commit and position >= self.opening_end:\n",
        "        if position > replica.commit:\n",
    ),
    Mutant(
        "a leader counts itself unflushed",
        LEADING,
        "            return self._replica.stored or LOG_BEGIN\n",
        "            return self._replica.view.end\n",
    ),
    Mutant(
        "learners are counted",
        LEADING,
        "            position = reached_by_majority(map(self._held_by, current.voters))\n",
        "            position = reached_by_majority(map(self._held_by, current.members))\n",
        is_quick=False,
    ),
    Mutant(
        "the match of a log that was given up is kept",
        PROGRESS,
        "                self.match = LOG_BEGIN\n",
        "",
    ),
    Mutant(
        "no check of the quorum",
        LEADING,
        "                replica.follow(None)\n                return\n",
        "                pass\n",
    ),
    Mutant(
        "one of two voters ceases to lead alone",
        LEADING,
        "        return replica.commit >= self.opening_end and replica.history.is_one_of",
        "        return replica.commit < self.opening_end and replica.history.is_one_of",
    ),
    Mutant(
        "members change before the opening is committed",
        RAFT,
        "        if replica.commit < leader.opening_end:\n",
        "        if False:\n",
    ),
    Mutant(
        "two changes of members at once",
        RAFT,
        "        if replica.history.is_pending and not is_left_alone:\n",
        "        if False:\n",
    ),
    Mutant(
        "a removed leader stays",
        LEADING,
        "                self._leave()\n                return\n",
        "                pass\n",
        is_quick=False,
    ),
    Mutant(
        "a leader is sure without asking",
        LEADING,
        "        self._asked.append((self._round + 1, ticket))\n",
        "        self._replica.perform(Confirmed(ticket, ok=True))\n        return\n",
    ),
    Mutant(
        "a leader is sure before its opening is committed",
        LEADING,
        "        if self._replica.commit < self.opening_end:\n"
        "            self._replica.perform(Confirmed(ticket, ok=False))\n            return\n",
        "",
    ),
    Mutant(
        "what is lost is not sent again",
        LEADING,
        "        is_behind = progress.match < replica.view.end and progress.is_stuck()\n",
        "        is_behind = False\n",
    ),
    # -- what a follower takes and acks
    Mutant(
        "a short append that comes late cuts",
        FOLLOWING,
        "        is_new = self._take(entries)\n",
        "        is_new = self._take(entries)\n"
        "        if max(message.end, replica.commit) < view.end:\n"
        "            self._truncate(max(message.end, replica.commit))\n",
    ),
    Mutant(
        "an ack says the local log end",
        FOLLOWING,
        "        return stored if stored <= verified else verified\n",
        "        return stored\n",
    ),
    Mutant(
        "what was verified is kept over terms",
        REPLICA,
        "        self.save(msgspec.structs.replace(self.state, term=term, voted_for=voted_for))\n"
        "        self.verified = LOG_BEGIN\n",
        "        self.save(msgspec.structs.replace(self.state, term=term, voted_for=voted_for))\n",
    ),
    Mutant(
        "the commit position is not capped by what was verified",
        FOLLOWING,
        "        replica.commit_to(min(commit, replica.verified))\n",
        "        replica.commit_to(min(commit, replica.view.end))\n",
    ),
    Mutant(
        "an old log behind the previous entry is taken for the leader's",
        FOLLOWING,
        "view.term_of_entry(entry.begin) == entry.term\n",
        "view.term_of_entry(entry.begin) <= entry.term\n",
    ),
    Mutant(
        "previous is compared without its own entries",
        "replication/log_view.py",
        "        return raft_log.holds(position, self._log.end) and "
        "raft_log.term_before(position) == term\n",
        "        return position <= self._log.end and "
        "raft_log.epoch_at(Offset(position.offset - 1)) == term\n",
    ),
    Mutant(
        "a configuration that is cut off stays in force",
        FOLLOWING,
        "        replica.history.truncate(position.own)\n",
        "",
    ),
    Mutant(
        "a reset is applied though its base is held",
        FOLLOWING,
        "            base <= replica.commit or view.matches(base, start.term_before)\n",
        "            base <= LOG_BEGIN\n",
        is_quick=False,
    ),
    Mutant(
        "a reset is acked before it is durable",
        FOLLOWING,
        "        replica.stored = self._told = None\n",
        "        replica.stored, self._told = base, None\n",
        is_quick=False,
    ),
    Mutant(
        "who gave its log up votes before it holds what is committed",
        FOLLOWING,
        "        if self._ackable() < named:\n            return\n",
        "        named = min(named, self._ackable())\n",
        is_quick=False,
    ),
    Mutant(
        "who gave its log up votes whatever life of it the leader knows",
        FOLLOWING,
        "        replica.commit_to(min(commit, replica.verified))\n"
        "        replica.view.forget(replica.commit.offset)\n",
        "        replica.commit_to(min(commit, replica.verified))\n"
        "        self._named = min(commit, self._named or commit)\n",
        is_quick=False,
    ),
    Mutant(
        "who gave its log up is told a life, and does not compare it",
        FOLLOWING,
        "        if message.life == self._replica.state.life and self._named is None:\n",
        "        if self._named is None:\n",
        is_quick=False,
    ),
    Mutant(
        "who gave its log up votes before the leader has committed its opening",
        FOLLOWING,
        "        if replica.view.term_before(max(named, replica.view.base)) == replica.term:\n",
        "        if replica.term >= replica.state.no_vote_up_to:\n",
        is_quick=False,
    ),
    Mutant(
        "who gave its log up never votes within the term",
        FOLLOWING,
        "        if named is None or replica.may_vote or replica.stored is None:\n",
        "        if named is None or replica.may_vote or replica.stored is None or "
        "replica.term <= replica.state.no_vote_up_to:\n",
    ),
    # -- the log and its order on disk
    Mutant(
        "a flush from before a truncation counts",
        LOG,
        "        if mark is None or job.truncations != self.truncations:\n",
        "        if mark is None:\n",
    ),
    Mutant(
        "a truncation keeps the own entries at its offset",
        LOG,
        "        self.raft_log.truncate(position.own)\n",
        "        self.raft_log.truncate(self.raft_log.highest_at(offset).own)\n",
    ),
    Mutant(
        "a truncation drops the own entries at its offset",
        LOG,
        "        self.raft_log.truncate(position.own)\n",
        "        self.raft_log.truncate(self.raft_log.lowest_at(offset).own)\n",
    ),
    Mutant(
        "the mark is not lowered by a truncation",
        JOB,
        "        if self._mark.position < disk.marked:\n            disk.set_mark(self._mark)\n",
        "        disk.marked = min(disk.marked, self._mark.position)\n",
    ),
    Mutant(
        "segments go before start-state is stored",
        JOB,
        "        disk.save_start(self.start)\n        if self._dropped:\n"
        "            disk.remove_segments([segment.base_offset for segment in self._dropped])\n",
        "        disk.remove_segments([segment.base_offset for segment in self._dropped])\n"
        "        disk.save_start(self.start)\n        if self._dropped:\n",
    ),
    Mutant(
        "start-state keeps the old configuration",
        JOB,
        "members = self._configuration or Members(",
        "members = Members(",
        is_quick=False,
    ),
    Mutant(
        "start-state keeps the old producers",
        JOB,
        "                producers=self._producers_at_base(disk, old),\n",
        "                producers=old.producers,\n",
        is_quick=False,
    ),
    Mutant(
        "own entries at the base are counted below it",
        LOG,
        "            self.raft_log.trim(self.raft_log.lowest_at(dropped[-1].next_offset))\n",
        "            self.raft_log.trim(self.raft_log.highest_at(dropped[-1].next_offset))\n",
        is_quick=False,
    ),
    Mutant(
        "a reset leaves no flag while it is under way",
        JOB,
        "        disk.save_start(msgspec.structs.replace(self.start, reset_under_way=True))\n"
        "        finish_reset(disk, self._active)\n",
        "        disk.start = msgspec.structs.replace(self.start, reset_under_way=True)\n"
        "        finish_reset(disk, self._active)\n",
        is_quick=False,
    ),
    Mutant(
        "recovery cuts in memory only",
        RECOVERY,
        "    disk.replace_own(raft_log.encode(seed=disk.place.seed))\n",
        "    disk.open_raft_log(len(raft_log.encode(seed=disk.place.seed)))\n",
    ),
    Mutant(
        "recovery does not write again what may be a lie of the page cache",
        "storage/log/segment_recovery.py",
        "            report.rewritten_bytes += _write_again(disk, segment, begin)\n",
        "            report.rewritten_bytes += begin\n",
        is_quick=False,
    ),
    Mutant(
        "damage below the mark is taken for a torn tail",
        RECOVERY,
        "    _check_mark(disk, mark, own, own_end, found, report.end)\n",
        "    if report.end < mark.position:\n        disk.set_mark(mark_at(report.end, "
        "found.segments[-1]))\n",
    ),
    Mutant(
        "a producer's batches that were cut off are remembered",
        LOG,
        "        self._history.truncate(offset)\n",
        "",
    ),
    # -- what users are told
    Mutant(
        "acknowledged at once",
        PARTITION,
        "        if end <= self._driver.committed:\n            # A dup",
        "        if end > self._driver.committed:\n"
        "            _end_well(self._commit_waits.release(end))\n            # A dup",
    ),
    Mutant(
        "who ceases to lead acknowledges what waits",
        PARTITION,
        "        if self._was_leader:\n            self.end_waits(",
        "        if self._was_leader:\n            _end_well(self._commit_waits.drain())\n"
        "            self.end_waits(",
    ),
    Mutant(
        "duplicates are appended again",
        PARTITION,
        "        original = log.producers.check(header)\n",
        "        original = None\n",
    ),
    Mutant(
        "a duplicate does not wait for its original",
        PARTITION,
        "            return Produced(original, Position(end, 0), is_duplicate=True)\n",
        "            return Produced(original, Position(Offset(0), 0), is_duplicate=True)\n",
    ),
    Mutant(
        "what is not committed can be read",
        PARTITION,
        "        return self._driver.committed.offset\n",
        "        return self.log.end.offset\n",
    ),
    Mutant(
        "a log start is told before it is committed",
        PARTITION,
        "        self._log_start_waits.add(Position(before_offset, 0), wait)\n",
        "        wait.ended(None)\n",
    ),
    Mutant(
        "batches of a leader are not counted while they wait",
        DRIVER,
        "                    self._told_owner().on_taken(effect.size_bytes)\n",
        "                    pass\n",
    ),
    Mutant(
        "a job that found no space is forgotten",
        DRIVER,
        "        if self._job is not None and self._job_waits:\n",
        "        if False:\n",
        is_quick=False,
    ),
)
