"""One run of `ringlog soak`: its topic, its parts, its trouble, its verdict.

Owns what is made and what is removed again. Must not know how it is printed.

Invariants:
    SU1 What the run made (topic, group, history) is removed when nothing is wrong, else kept.
    SU2 The first Ctrl-C, whenever it comes, ends the load and leaves the rest to be done; the
        second ends all (`tools.launch.signals`).
"""

import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from ringlog.client import Admin
from ringlog.client.errors import RinglogError, TopicExists
from ringlog.tools.history.journal import Journal
from ringlog.tools.history.report import Verdict, judge_file
from ringlog.tools.launch.signals import ASKED_TO_END, interrupted_by
from ringlog.tools.soak.hooks import Hooks, Troubler
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.soak import Part, Soak

BOOTSTRAP_TIMEOUT_MS = 5_000

Tell = Callable[[str], object]


class Plan(msgspec.Struct, frozen=True):
    """What was asked for. Times in seconds."""

    load: Load
    partitions: int
    """Of the topic, when it is made; `replication_factor` likewise."""
    replication_factor: int | None
    duration_s: float
    rest_every_s: float
    hooks: Hooks
    may_delete: bool
    """Whether somebody else deletes records of the topic meanwhile."""
    is_judged: bool
    history: Path | None
    """None: a temporary file, kept when something is wrong."""


class Report(msgspec.Struct):
    """What came of a run."""

    verdict: Verdict | None = None
    """None: nobody asked for it."""
    history: str = ""
    """Path of the file, if it was kept."""
    acknowledged: int = 0
    slowest_ms: int = 0
    """The longest time from sending a record to its acknowledgement."""
    faults: int = 0
    """Commands that were begun."""
    failed_faults: int = 0
    """Those of them that did not end with 0."""
    failed_commands: list[str] = msgspec.field(default_factory=list)
    trouble: str = ""
    """Why the cluster did not come to rest; what came before that is judged."""

    @property
    def is_well(self) -> bool:
        """Whether everything came to rest, and nothing is wrong with what was judged."""
        return not self.trouble and not (self.verdict and self.verdict.anomalies)


def run(plan: Plan, tell: Tell) -> Report:
    """Make the topic, run the load, judge it. `tell` gets lines for people.

    Raises:
        RinglogError: the topic can neither be made nor used.
        OSError: the history cannot be written.
    """
    load = plan.load
    path = plan.history or Path(tempfile.gettempdir()) / f"ringlog-soak-{load.run}.history"
    report = Report(history=str(path))
    with (
        _topic(plan, report) as keeps_ms,
        Journal(path, load.topic, _now_ms, group=load.group, keeps_ms=keeps_ms) as journal,
    ):
        try:
            _run_parts(plan, journal, report, tell)
        except RinglogError as error:
            report.trouble = f"{error.cause}; {error.hint}" if error.hint else error.cause
        journal.flush()
        if plan.is_judged:
            report.verdict = judge_file(path)
    if plan.history is None and report.is_well:
        path.unlink()
        report.history = ""
    return report


def _run_parts(plan: Plan, journal: Journal, report: Report, tell: Tell) -> None:
    soak = Soak(journal, plan.load)
    troubler = Troubler(plan.hooks, journal, tell)
    end_s = time.monotonic() + plan.duration_s
    interrupted = threading.Event()

    def hear() -> None:
        interrupted.set()
        tell("interrupted: waiting for what is on its way; again to end at once")

    try:
        with interrupted_by(signal.SIGINT, *ASKED_TO_END, hear=hear):
            while not interrupted.is_set() and (left_s := end_s - time.monotonic()) > 0:
                with soak.part() as part:
                    with troubler:
                        interrupted.wait(min(left_s, plan.rest_every_s))
                    tell(_line(part))
    finally:
        report.acknowledged = soak.acknowledged
        report.slowest_ms = round(soak.slowest_s * 1000)
        report.faults, report.failed_commands = troubler.faults, troubler.failures
        report.failed_faults = troubler.failed_faults


def _line(part: Part) -> str:
    return f"{part.acknowledged:,} records acknowledged; reading them back"


@contextmanager
def _topic(plan: Plan, report: Report) -> Iterator[int]:
    """The topic of the run; with its group removed again if it was made here and all is well.

    Gives the time for which it keeps every record, as the history has it.
    """
    load = plan.load
    with Admin(load.bootstrap_servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS) as admin:
        try:
            admin.create_topic(load.topic, plan.partitions, plan.replication_factor)
            is_made = True
        except TopicExists:
            is_made = False
        yield 0 if plan.may_delete else _kept_ms(admin.describe_topic(load.topic).config)
        if not report.is_well:
            return
        with suppress(RinglogError):  # tidying up is no part of the verdict
            if load.group:
                admin.delete_group(load.group)
            if is_made:
                admin.delete_topic(load.topic)


def _kept_ms(config: Mapping[str, str]) -> int:
    """For how long retention takes nothing: a limit of bytes may take records at any time."""
    return int(config["retention.ms"]) if int(config["retention.bytes"]) < 0 else 0


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
