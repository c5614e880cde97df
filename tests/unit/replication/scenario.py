"""Interpreter for Raft test scenarios written as text scripts.

An unindented line is a command. The indented lines after it are its expected output. Replicas are
named by single letters.

    group ABC [D]       create three voters and one replica without a log
    write A LOG         write the entries in LOG to A's log and restart A
    elect A             try to make A the leader
    timeout A           fire A's timer
    append A [N]        append one batch of N records
    own A [N]           append N control entries (which move the log start to 0)
    start A OFFSET      propose a new log start offset on leader A
    add / promote / remove / transfer A B    ask leader A to do this with member B
    cut A B / heal      disconnect the named replicas / reconnect all replicas
    slow A              pause A's log writes, but not the saving of its votes
    hold A / flush A    pause A's disk / run its pending operations and resume it
    restart A           crash and restart A, keeping only durable data
    lose A              discard A's log, as after disk damage
    beat [N]            let N heartbeat intervals pass
    logs                print each replica's role, term, configuration and log

In a log, `[2]` is a control entry of term 2 and a bare digit is a batch of that term. `|` marks the
commit position, and a leading `<` means that earlier entries have been deleted.
"""

import re
from collections.abc import Callable

from ringlog.replication.configuration import ChangeRefused
from ringlog.storage.integrity.quarantine import quarantine_partition
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import LeaderEpoch, Offset
from tests.unit.replication.raft_bench import IDENTITY, SETTINGS, Bench, Replica, at


def entries_shown(replica: Replica) -> str:
    """Format a replica's log as one line."""
    view, position = replica.raft.view, replica.log.base
    shown = "<" if position > at(0, 0) else ""
    numbers = {e.n: e for e in view.control_entries()}
    while True:
        if position == replica.raft.committed:
            shown += "|"
        if position >= view.end:
            return shown
        term, own = view.term_of_entry(position), numbers.get(position.own)
        if own is not None and own.offset == position.offset:
            shown, position = f"{shown}[{term}]", at(position.offset, position.own + 1)
        else:
            shown, position = f"{shown}{term}", at(position.offset + 1, position.own)


class Scenario:
    """Runs a script against a `Bench`."""

    def __init__(self) -> None:
        self.bench = Bench("a")

    def run(self, script: str) -> str:
        """Run the script and return it with each command's actual output."""
        lines: list[str] = []
        for line in script.strip().splitlines():
            if not line.startswith(" ") and line.strip():
                lines.append(line)
                name, *words = line.split("#")[0].split() or [""]
                commands: dict[str, Callable[..., str | None]] = self._commands()
                try:
                    shown = commands[name](*words) if name else None
                    self.bench.settle()
                except ChangeRefused as refused:
                    shown = f"refused: {refused}"
                lines += [f"    {text}" for text in (shown or "").splitlines()]
        return "\n".join(lines)

    def _commands(self) -> dict[str, Callable[..., str | None]]:
        return {
            name.removeprefix("do_"): getattr(self, name)
            for name in dir(self)
            if name.startswith("do_")
        }

    def do_group(self, voters: str, blank: str = "") -> None:
        self.bench = Bench(voters, blank, segment_bytes=300)

    def do_write(self, name: str, log: str) -> None:
        one = self.bench[name]
        for own, batch in re.findall(r"\[(\d)\]|(\d)", log):
            term = LeaderEpoch(int(own or batch))
            if own:
                one.raft.view.append_control(EntryKind.TERM_OPENING, term, b"")
            else:
                data = encode_batch([b"%d" % term])
                one.raft.view.append_batch(data, read_header(data), term)
        one.driver.pump()
        self.bench.work_disks()
        one.open()

    def do_elect(self, name: str) -> str | None:
        try:
            self.bench.elect(name)
        except AssertionError as error:
            return str(error)
        return None

    def do_timeout(self, name: str) -> None:
        self.bench[name].time_out()

    def do_append(self, name: str, count: str = "1") -> None:
        self.bench[name].append(int(count))

    def do_own(self, name: str, count: str = "1") -> None:
        for _ in range(int(count)):
            self.bench[name].driver.propose_log_start(Offset(0))
        self.bench[name].driver.pump()

    def do_start(self, name: str, offset: str) -> None:
        self.bench[name].driver.propose_log_start(Offset(int(offset)))
        self.bench[name].driver.pump()

    def do_add(self, name: str, member: str) -> None:
        one = self.bench[name]
        effects = one.raft.change(lambda c: c.with_learner(member), self.bench.now_ms)
        one.driver.perform(effects)

    def do_promote(self, name: str, member: str) -> None:
        one = self.bench[name]
        effects = one.raft.change(lambda c: c.promoted(member), self.bench.now_ms)
        one.driver.perform(effects)

    def do_remove(self, name: str, member: str) -> None:
        one = self.bench[name]
        one.driver.perform(one.raft.change(lambda c: c.without(member), self.bench.now_ms))

    def do_transfer(self, name: str, member: str) -> None:
        one = self.bench[name]
        one.driver.perform(one.raft.transfer(member, self.bench.now_ms))

    def do_cut(self, *names: str) -> None:
        self.bench.cut_off = set(names)

    def do_heal(self) -> None:
        self.bench.cut_off = set()

    def do_hold(self, name: str) -> None:
        self.bench[name].hold = True

    def do_slow(self, name: str) -> None:
        self.bench[name].hold_log = True

    def do_flush(self, name: str) -> None:
        self.bench[name].hold = False
        self.bench[name].flush()

    def do_restart(self, name: str) -> None:
        self.bench[name].hold = self.bench[name].hold_log = False
        self.bench[name].open()

    def do_lose(self, name: str) -> None:
        one = self.bench[name]
        marks = DurableMarks.open(one.root)
        quarantine_partition(one.directory, marks, IDENTITY)
        one.open()

    def do_beat(self, count: str = "1") -> None:
        self.bench.pass_time(int(count) * SETTINGS.heartbeat_ms)

    def do_logs(self) -> str:
        rows = []
        for name, one in self.bench.all.items():
            configuration = one.raft.configuration
            members = "".join(configuration.voters) + "".join(
                f"+{learner}" for learner in configuration.learners
            )
            rows.append(f"{name} {one.role:<9} t{one.raft.term} {members:<6} {entries_shown(one)}")
        return "\n".join(rows)
