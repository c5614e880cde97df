"""Leaves a transaction open across the other steps, with an acknowledged record behind it.

The model has the transaction's outcome from the start. Until it ends, readers must see exactly the
records before it. `take_step` decides what becomes of it in each step.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from typing import NamedTuple

import pytest

from ringlog.client.errors import TransactionUnfinished
from ringlog.client.protocol.messages import DeleteRecordsRequest
from tests.features.transactions.raw import WireProducer, call
from tests.fixtures.waiting import until
from tests.property.combined import checks, steps
from tests.property.combined.model import Content
from tests.property.combined.system import TOPIC

SHARE = 0.3
"""The chance that a transaction is opened before a step."""

STAYS_OPEN = {
    *("produce", "transact", "schedule", "cancel_scheduled", "add_partition", "restart"),
    *("toggle_mirror", "restart_standby"),
    *("back_up", "disturbed_round"),
}
"""The steps that need no record behind the transaction."""

MUST_WAIT = {
    "replay",
    "consume",
    "share_consume",
    "pool_consume",
    "retention",
    "catch_up",
    "back_up",
}
"""The steps that need them all. The transaction ends while they run."""


class OpenTransaction(NamedTuple):
    producer: WireProducer
    partition: int
    first: int
    commits: bool


def take_step(run, step):
    """Run a step and check the result. Before a step that is not listed, the transaction ends."""
    if run.open is None and run.model.logs and run.rng.random() < SHARE:
        _open(run)
    name = step.__name__
    run.notes.append(name)
    if run.open is None or name in STAYS_OPEN:
        step(run)
    elif name in MUST_WAIT:
        _end_during(run, lambda: step(run))
    elif step in _VARIANTS:
        _VARIANTS[step](run)
    else:
        _end_during(run, lambda: None)
        step(run)
    if run.open is None:
        run.check()
    else:
        _check(run)


def _open(run):
    number, log = run.partition()
    inside = Content(run.rng.choice(steps.KEYS), b"inside", ())
    behind = Content(run.rng.choice(steps.KEYS), b"behind", ())
    producer = run.system.open_transaction(number, [inside], "slow")
    run.open = OpenTransaction(producer, number, log.end, commits=run.rng.random() < 0.5)
    run.notes.append(f"opens {inside} at {number}:{log.end}, {behind}, commits: {run.open.commits}")
    if run.open.commits:
        log.append(inside)
    else:
        log.end += 1
    assert run.system.write_kafka(number, [behind], None) == [log.end]
    log.append(behind)


def _end_during(run, action):
    """End the transaction shortly after `action` has begun. It must not write to the topic."""
    opened = run.open
    run.open = None
    run.note("(the transaction ends)")
    run.model.logs[opened.partition].end += 1  # the marker

    def end(delay_s):
        time.sleep(delay_s)
        run.system.end_transaction(opened.producer, opened.commits)

    with ThreadPoolExecutor(1) as pool:
        ending = pool.submit(end, run.rng.choice([0, 0.05, 0.15]))
        action()
    ending.result()
    until(lambda: not run.system.admin.list_transactions(), "the markers")


def _check(run):
    """Readers get all records before the transaction and no others, and the lag counts the rest."""
    system = run.system
    for number, log in enumerate(map(copy, run.model.logs)):
        stable_end = run.open.first if number == run.open.partition else log.end
        log.keep(range(stable_end))
        bounds, found = system.read_kafka(number, log.start)
        assert bounds == (log.start, log.end), f"partition {number} spans {bounds}"
        checks.check_read(log, found, f"a Kafka client of partition {number}")
    checks.check_scheduled(system, run.model)

    until(lambda: not _wrong_lags(run), lambda: f"the lag, which is wrong in {_wrong_lags(run)}")


def _wrong_lags(run):
    admin = run.system.admin
    groups = run.groups & {one.group_id for one in admin.list_groups()}
    return [
        (group, row)
        for group in groups
        for row in admin.describe_group(group).partitions
        if row.topic == TOPIC and not _is_lag_right(run, group, row)
    ]


def _is_lag_right(run, group, row):
    """An exact lag counts the group's records, and any other lag is an upper bound."""
    log = run.model.logs[row.partition]
    start = max(row.committed, row.log_start)
    due = {at for at, one in log.entries.items() if at >= start and one.only_for in (None, group)}
    # The model leaves out a record that will be aborted, but it counts until then.
    undecided = row.partition == run.open.partition and not run.open.commits
    least = len(due & log.required()) + undecided  # less than `due` only with compaction
    most = len(due) + undecided if row.is_lag_exact else log.end - start
    return least <= row.lag <= most


def _compact(run):
    if "compact" in run.model.policy:
        for row in run.system.admin.compact_topic(TOPIC):
            assert bool(row.blocked_by) == (row.partition == run.open.partition), row


def _delete_records(run):
    number = run.open.partition
    log = run.model.logs[number]
    offset = run.rng.randint(log.start, log.end)
    run.note(f"before {number}:{offset}")

    def delete():
        assert run.system.admin.delete_records(TOPIC, number, offset) == offset
        log.delete_before(offset)

    if offset <= run.open.first:
        delete()
    elif run.rng.random() < 0.5:
        _end_during(run, delete)
    else:
        with run.system.broker.client() as client, pytest.raises(TransactionUnfinished):
            call(client, DeleteRecordsRequest(TOPIC, b"", number, offset, timeout_ms=20))


def _recreate_topic(run):
    """The marker must not reach the new topic."""
    opened = run.open
    run.open = None
    steps.recreate_topic(run)
    run.system.end_transaction(opened.producer, opened.commits)


_VARIANTS = {
    steps.compact: _compact,
    steps.delete_records: _delete_records,
    steps.recreate_topic: _recreate_topic,
}
