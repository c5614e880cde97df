"""The steps and checks of a sequence whose broker has a backup.

Checkpoints are made while other steps run or a topic is unreadable, and restored onto a spare
broker. After a disaster the sequence continues on a restored broker, which must match the model.
"""

from contextlib import ExitStack, contextmanager
from copy import copy
from itertools import count
from unittest.mock import patch

from ringlog.archive.restore import Choice, Restore
from ringlog.archive.selection import Selection, find_archive
from ringlog.archive.target import Target
from ringlog.client.runtime.config import ClientConfig
from tests.features.backup.workloads import WORKLOADS, between_reads, next_checkpoint, unreadable
from tests.features.tiering.conftest import rounds_until, rows
from tests.property.combined import checks, steps
from tests.property.combined.steps import Run, step
from tests.property.combined.system import TOPIC, System, content_of

STEPS = dict(steps.STEPS)
"""The weight of each step, including those that need no backup."""


class BackupRun(Run):
    """The state of a sequence. Beside the model's topic, one of the `WORKLOADS` runs."""

    def __init__(self, folder, rng):
        self.url = (folder / "store").as_uri()
        self.folders = (folder / f"broker-{number}" for number in count())
        super().__init__(System(next(self.folders), object_store=self.url), rng)
        self.load = rng.choice(WORKLOADS)(self.address)
        self.load.work(self.address)
        next_checkpoint(self.address, complete=True)

    @property
    def address(self):
        return self.system.broker.address

    def restore(self, status, system):
        """Restore a checkpoint, which must report problems unless it is complete."""
        selection = Selection(find_archive(self.url, status.cluster_id), status.time_ms, None, id)
        with Target(ClientConfig((system.broker.address,))) as target:
            restore = Restore(selection, target, Choice("", {}, offset_gap=0), id)
            restore.check()
            restore.run(lambda *_: None)
        assert bool(restore.problems) == bool(status.problems), restore.problems
        self.load.check(system.broker.address, not status.problems)


@contextmanager
def backup_run(folder, rng):
    """Yield the run of a new broker, whose rounds follow each other sooner than in production."""
    with patch("ringlog.broker.backup.agent.PAUSE_S", 0.01):
        run = BackupRun(folder, rng)
        try:
            yield run
        finally:
            run.system.stop()


@step(weight=4, among=STEPS)
def back_up(run):
    next_checkpoint(run.address, complete=True)


def _work(run):
    run.load.work(run.address)


def _idle(_run):
    pass


@step(weight=6, among=STEPS)
def disturbed_round(run):
    """Write, commit and compact between the reads of a round, and restore its checkpoint."""
    rng = run.rng
    compact = _idle if run.open else steps.compact
    actions = rng.choices([_work, steps.produce, compact, _idle], [3, 2, 1, 3], k=7)
    broken = rng.choice([None, None, TOPIC, run.load.result])
    what = rng.choice(["records", "ends"])
    run.note(type(run.load).__name__, [one.__name__ for one in actions], f"no {what} of {broken}")
    ends = [log.end for log in run.model.logs]
    with (
        unreadable(broken, what),
        between_reads(lambda: actions and actions.pop(0)(run), ("groups", "survey", "fetch")),
    ):
        status = next_checkpoint(run.address)
    for action in actions:  # so that a seed always makes the same draws
        action(run)
    with ExitStack() as stack:
        spare = System(next(run.folders))
        stack.callback(spare.stop)
        run.restore(status, spare)
        if not status.problems:
            _check_earlier_state(spare, run.model, ends, run.open)


def _check_earlier_state(system, model, ends, opened):
    """Each restored partition is as it was at some time after it had reached `ends`."""
    records = system.replay()
    rows = system.admin.describe_topic(TOPIC).partitions
    for number, (row, log) in enumerate(zip(rows, map(copy, model.logs), strict=True)):
        assert ends[number] <= row.log_end <= log.end, f"partition {number} ends at {row.log_end}"
        log.forget_compaction()
        log.keep(range(row.log_end))
        if opened and opened.partition == number:  # the model already has its later outcome
            log.keep(log.entries.keys() - {opened.first})
        own = [(one.offset, content_of(one)) for one in records if one.partition == number]
        checks.check_read(log, own, f"a replay of the restored partition {number}")


@step(weight=3, among=STEPS)
def disaster(run):
    """Lose the broker, and continue on a restored one that has the same store."""
    status = next_checkpoint(run.address, complete=True)
    run.system.stop()
    run.system = System(next(run.folders), object_store=run.url)
    run.restore(status, run.system)
    next_checkpoint(run.address, complete=True)
    for log in run.model.logs:
        log.forget_compaction()


def _offload(run):
    """Move all records to the store. A compacted topic cannot be tiered."""
    run.note("tiered")
    run.system.admin.alter_topic(
        TOPIC,
        {"remote.storage.enable": "true", "retention.ms": "7d", "local.retention.ms": 1},
        accept_loss=True,
    )
    broker = run.system.broker
    rounds_until(broker, lambda: not any(row.size_bytes for row in rows(broker)))


def finish(run):
    """End the sequence on a restored broker, which reads from the store if it can."""
    disaster(run)
    if run.model.policy == "delete":
        _offload(run)
    run.check()
    steps.finish(run)
