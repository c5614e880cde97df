"""Perform one `ringlog soak` run: create the topic, run the workload and check the history.

The topic, group and history file that a run created are removed if it succeeds, and kept for
inspection otherwise. The first Ctrl-C stops the workload but still runs the check. A second Ctrl-C
exits immediately (see `tools.launch.signals`).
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
from ringlog.client.network.engine import monotonic_ms
from ringlog.tools.history.journal import Journal
from ringlog.tools.history.report import CheckResult, check_file
from ringlog.tools.launch.signals import TERMINATION_SIGNALS, interrupted_by
from ringlog.tools.soak.hooks import FaultInjector, Hooks
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.soak import Phase, Soak

BOOTSTRAP_TIMEOUT_MS = 5_000

Notify = Callable[[str], object]


class Plan(msgspec.Struct, frozen=True):
    """The options of a soak run. Times are in seconds."""

    load: Load
    partitions: int
    """Partition count. Like `replication_factor`, it applies only if the run creates the topic."""
    replication_factor: int | None
    duration_s: float
    rest_every_s: float
    hooks: Hooks
    may_delete: bool
    """True if something else may delete records from the topic during the run."""
    is_judged: bool
    history: Path | None
    """Path of the history file. None uses a temporary file, which is kept only after a failure."""


class Report(msgspec.Struct):
    """The result of a soak run."""

    verdict: CheckResult | None = None
    """Result of the history check, or None if no check was requested."""
    history: str = ""
    """Path of the history file, or an empty string if it was removed."""
    acknowledged: int = 0
    slowest_ms: int = 0
    """Longest time from a send to its acknowledgement."""
    faults: int = 0
    """Number of fault commands started."""
    failed_faults: int = 0
    """Number of fault commands with a non-zero exit status."""
    failed_commands: list[str] = msgspec.field(default_factory=list)
    trouble: str = ""
    """The error that ended the run early, if any. The history up to that point is still checked."""

    @property
    def succeeded(self) -> bool:
        """True if the run finished without an error and the check found no anomalies."""
        return not self.trouble and not (self.verdict and self.verdict.anomalies)


def run(plan: Plan, notify: Notify) -> Report:
    """Create the topic, run the workload and check it. `notify` receives progress messages.

    Raises:
        RinglogError: The topic cannot be created or used.
        OSError: The history file cannot be written.
    """
    load = plan.load
    path = plan.history or Path(tempfile.gettempdir()) / f"ringlog-soak-{load.run}.history"
    report = Report(history=str(path))
    with (
        _topic(plan, report) as keeps_ms,
        Journal(path, load.topic, monotonic_ms, group=load.group, keeps_ms=keeps_ms) as journal,
    ):
        try:
            _run_phases(plan, journal, report, notify)
        except RinglogError as error:
            report.trouble = f"{error.cause}; {error.hint}" if error.hint else error.cause
        journal.flush()
        if plan.is_judged:
            report.verdict = check_file(path)
    if plan.history is None and report.succeeded:
        path.unlink()
        report.history = ""
    return report


def _run_phases(plan: Plan, journal: Journal, report: Report, notify: Notify) -> None:
    soak = Soak(journal, plan.load)
    injector = FaultInjector(plan.hooks, journal, notify)
    end_s = time.monotonic() + plan.duration_s
    interrupted = threading.Event()

    def hear() -> None:
        interrupted.set()
        notify("interrupted: waiting for records in flight; interrupt again to exit immediately")

    try:
        with interrupted_by(signal.SIGINT, *TERMINATION_SIGNALS, hear=hear):
            while not interrupted.is_set() and (left_s := end_s - time.monotonic()) > 0:
                with soak.phase() as phase:
                    with injector:
                        interrupted.wait(min(left_s, plan.rest_every_s))
                    notify(_progress_message(phase))
    finally:
        report.acknowledged = soak.acknowledged
        report.slowest_ms = round(soak.slowest_s * 1000)
        report.faults, report.failed_commands = injector.faults, injector.failures
        report.failed_faults = injector.failed_faults


def _progress_message(phase: Phase) -> str:
    return f"{phase.acknowledged:,} records acknowledged; reading them back"


@contextmanager
def _topic(plan: Plan, report: Report) -> Iterator[int]:
    """Create the topic if necessary, and yield the history's `keeps_ms` value for it.

    After a successful run, delete the consumer group, and the topic if it was created here.
    """
    load = plan.load
    with Admin(load.bootstrap_servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS) as admin:
        try:
            admin.create_topic(load.topic, plan.partitions, plan.replication_factor)
            created = True
        except TopicExists:
            created = False
        yield (
            0
            if plan.may_delete
            else _guaranteed_retention_ms(admin.describe_topic(load.topic).config)
        )
        if not report.succeeded:
            return
        with suppress(RinglogError):  # a failed cleanup does not fail the run
            if load.group:
                admin.delete_group(load.group)
            if created:
                admin.delete_topic(load.topic)


def _guaranteed_retention_ms(config: Mapping[str, str]) -> int:
    """Return the guaranteed retention time, which is 0 if the topic has a size limit."""
    return int(config["retention.ms"]) if int(config["retention.bytes"]) < 0 else 0
