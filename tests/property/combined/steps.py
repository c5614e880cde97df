"""The operations of a sequence. Each one acts on the system and updates the model.

To add a step, write a function of a `Run` and decorate it with `@step`. It draws its choices from
`run.rng` and describes them with `run.note`. `run.check` runs after every step.
"""

import time
from copy import copy
from dataclasses import dataclass, field
from random import Random

from ringlog.client.errors import UnknownGroup
from tests.fixtures.waiting import until
from tests.property.combined import checks
from tests.property.combined.model import GROUPS, Content, Letter, Model
from tests.property.combined.pool import read_in_pool
from tests.property.combined.share_consumer import SHARE_GROUP, read_shared
from tests.property.combined.system import CODECS, COMPANION, TOPIC, System

STEPS = {}
"""The weight of each step."""

KEYS = [b"a", b"b", b"c", b"long" * 6]
IDS = ["x", "y", "z", "é"]
HOUR_MS = 3_600_000
DELAYS_MS = [-1_000, 0, 40, HOUR_MS, HOUR_MS]
FLOOD = 130
"""Enough rejects for the broker to start copying dead letters in batches."""


@dataclass
class Run:
    """The state of one sequence."""

    system: System
    rng: Random
    model: Model = field(default_factory=Model)
    notes: list = field(default_factory=list)
    groups: set = field(default_factory=set)
    """The groups that have read the topic."""
    open: object = None
    """The transaction that `open_transactions` has left open, if any."""

    def note(self, *words):
        self.notes[-1] += "".join(f" {word}" for word in words)

    def check(self):
        checks.check_logs(self.system, self.model)
        checks.check_scheduled(self.system, self.model)

    def partition(self):
        number = self.rng.randrange(len(self.model.logs))
        return number, self.model.logs[number]


def step(weight, among=STEPS):
    def register(function):
        among[function] = weight
        return function

    return register


def create_topic(run):
    policy = run.rng.choice(["delete", "compact", "compact", "compact,delete"])
    partitions, expire = run.rng.choice([1, 1, 2]), run.rng.random() < 0.5
    config = {
        "cleanup.policy": policy,
        "segment.bytes": run.rng.choice([16_384, 1 << 25]),
        "min.cleanable.dirty.ratio": run.rng.choice([0, 1]),
        "delete.retention.ms": 0 if expire else 86_400_000,
    }
    run.note(partitions, config)
    run.system.admin.create_topic(TOPIC, partitions, config=config)
    run.model.create(policy, partitions, expire)


def _write(run, keys, paddings):
    rng, (number, log) = run.rng, run.partition()
    contents = [
        Content(
            key,
            None if rng.random() < 0.2 else rng.randbytes(3).hex().encode() + padding,
            rng.choice([(), (("h", b"1"), ("h", None))]),
        )
        for key, padding in zip(keys, paddings, strict=True)
    ]
    write = rng.choice([run.system.write_native, run.system.write_kafka])
    codec = rng.choice(CODECS)
    run.note(write.__name__, codec, f"at {number}:{log.end}", contents[:6])
    offsets = write(number, contents, codec)
    assert offsets == list(range(log.end, log.end + len(contents)))
    for content in contents:
        log.append(content)


@step(weight=6)
def produce(run):
    rng = run.rng
    keys = rng.choices(
        KEYS if "compact" in run.model.policy else [*KEYS, None], k=rng.randint(1, 5)
    )
    paddings = [rng.choice([b"", bytes(20_000), rng.randbytes(6_000)]) for _ in keys]
    if rng.random() < 0.02:
        paddings[0] = bytes(4_300_000)
        run.note("large")
    _write(run, keys, paddings)


@step(weight=0.4)
def flood(run):
    _write(run, [b"%d" % number for number in range(FLOOD)], [b""] * FLOOD)
    consume(run, share=1)


@step(weight=4)
def transact(run):
    """Commit or abort, after a compaction or a restart. A group may ack in the transaction."""
    rng, system, (number, log) = run.rng, run.system, run.partition()
    contents = [
        Content(key, rng.choice([None, rng.randbytes(3).hex().encode(), rng.randbytes(9_000)]), ())
        for key in rng.choices(KEYS, k=rng.randint(1, 4))
    ]
    commit, is_native, group = rng.random() < 0.5, rng.random() < 0.5, rng.choice(GROUPS)
    run.note("commit" if commit else "abort", f"at {number}:{log.end}", contents)

    def meanwhile():
        if not is_native and rng.random() < 0.4:
            restart(run)
        if "compact" in run.model.policy and rng.random() < 0.5:
            system.admin.compact_topic(TOPIC)

    if is_native:
        logs = run.model.logs
        has_input = not run.open and len(logs) == 1 and log.due(group) & log.required()
        run.note("natively", f"with acks of {group}" * bool(has_input))
        acked = system.transact_native(number, contents, commit, meanwhile, has_input and group)
        if acked:
            run.groups.add(group)
            log.positions[group] = acked[-1].offset + 1 if commit else log.positions[group]
    else:
        system.transact_kafka(number, contents, commit, meanwhile)
    for content in contents if commit else ():
        log.append(content)
    log.end += 1 if commit else 1 + len(contents)
    until(
        lambda: all(one.transactional_id != "id" for one in system.admin.list_transactions()),
        "the markers",
    )


def _change_schedule(run, number, changes):
    """Send (id, content, due time) changes through either protocol."""
    system, model = run.system, run.model
    send = run.rng.choice([system.schedule_native, system.schedule_kafka])
    if model.scheduled is None:
        send, model.scheduled = system.schedule_native, {}
    run.note(send.__name__, f"for {number}", changes)
    send(number, changes, run.rng.choice(CODECS))
    for name, content, _ in changes:
        model.scheduled.pop(name, None)
        model.scheduled.update({name: content} if content else {})


@step(weight=3)
def schedule(run):
    """Schedule ids, which may be pending already. Those that are due soon may meet a restart."""
    rng, model, (number, log) = run.rng, run.model, run.partition()
    keys = KEYS if "compact" in model.policy else [*KEYS, None]
    now_ms, changes, soon = int(time.time() * 1000), [], []
    names = rng.sample(IDS, rng.randint(1, len(IDS)))
    for name, delay_ms in zip(names, sorted(rng.choices(DELAYS_MS, k=len(names))), strict=True):
        content = Content(rng.choice(keys), rng.randbytes(3).hex().encode(), (("h", b"1"),))
        changes.append((name, content, now_ms + delay_ms))
        soon += [name] * (delay_ms < HOUR_MS)
    _change_schedule(run, number, changes)
    if soon and rng.random() < 0.3:
        restart(run)
    for name in soon:
        log.append(model.scheduled.pop(name))
    until(lambda: run.system.companion_keys() == model.scheduled.keys(), "the deliveries")


@step(weight=1.5)
def cancel_scheduled(run):
    """Cancel a pending id, and one that may be unknown or delivered already."""
    if not run.model.scheduled:
        content = Content(KEYS[0], b"cancelled", ())
        _change_schedule(run, 0, [(IDS[0], content, int(time.time() * 1000) + HOUR_MS)])
    names = [run.rng.choice(sorted(run.model.scheduled)), run.rng.choice(IDS)]
    _change_schedule(run, 0, [(name, None, None) for name in names])


@step(weight=3)
def consume(run, group=None, share=None):
    """Run a group to the end. It rejects a share of the records, and may meet a restart."""
    rng, system, model = run.rng, run.system, run.model
    group = group or rng.choice(GROUPS)
    share = rng.choice([0, 0.5, 0.5, 1]) if share is None else share
    salt, is_interrupted = rng.random(), rng.random() < 0.2 * share
    run.note(group, f"rejects {share}")
    before, received, rejected = [copy(log) for log in model.logs], [], set()

    def handle(record):
        received.append(record)
        if is_bad(record):
            rejected.add((record.partition, record.offset))
            assert consumer.reject(record, reason="bad")

    def is_bad(record):
        return Random(f"{salt} {record.partition} {record.offset}").random() < share

    def handle_batch(records):
        if len(records) > 1 and any(map(is_bad, records)):
            raise ValueError("a record of this batch is bad")
        for record in records:
            handle(record)

    if is_interrupted and any(
        (log.due(group) - log.repeats(group)) & log.required() for log in model.logs
    ):
        with system.consumer(TOPIC, group_id=group, on_lost=id) as consumer:
            done = []
            for record in until(lambda: consumer.poll(1), "a record"):
                handle(record)
                done.append(record)
            assert not consumer.commit(done)
        restart(run)
    with system.consumer(TOPIC, group_id=group, on_lost=id) as consumer:
        if salt < 0.5:
            consumer.run(handle, until_end=True)
        else:
            run.note("in batches")
            consumer.run_batches(handle_batch, 16, 5, until_end=True)
    run.groups.add(group)

    checks.check_logs(system, model)
    has_letters = rejected or any(row for (g, _), row in model.letters.items() if g == group)
    letters = checks.read_letters(system, group) if has_letters else []
    for number, log in enumerate(model.logs):
        own = [one for one in received if one.partition == number]
        checks.check_deliveries(log, before[number], group, own)
        log.positions[group] = log.end
        known = model.letters[group, number]
        new = [one.offset for one in letters if one.partition == number][len(known) :]
        failed = {at for partition, at in rejected if partition == number}
        assert len(new) == len(set(new)), f"dead-lettered twice: {new}"
        # A record that is compacted away before it is copied gets no dead letter.
        assert failed & log.entries.keys() <= set(new) <= failed, f"{new} for the rejects {failed}"
        known += [Letter(at, before[number].entries[at]) for at in new]
    checks.check_letters(model, group, letters)


@step(weight=2)
def share_consume(run):
    """Run a Kafka share consumer to the end. It may release records, and hold some in a restart."""
    releases = run.rng.random() < 0.5
    restarts = run.rng.random() < 0.3
    run.note(f"releases: {releases}, restarts: {restarts}")
    before = [copy(log) for log in run.model.logs]
    accepted = [
        read_shared(run.system, number, log.end, releases, restarts and number == 0)
        for number, log in enumerate(before)
    ]
    checks.check_logs(run.system, run.model)  # only now has a transaction in any partition ended
    for number, log in enumerate(run.model.logs):
        checks.check_deliveries(log, before[number], SHARE_GROUP, accepted[number])
        log.positions[SHARE_GROUP] = log.end


@step(weight=2)
def pool_consume(run):
    """Let a new shared group read everything. No record that was cut out may count as a gap."""
    group = f"pool-{len(run.notes)}"
    before = [copy(log) for log in run.model.logs]
    acked = read_in_pool(run.system, group, [log.end for log in before], run.rng.random())
    checks.check_logs(run.system, run.model)
    for number, log in enumerate(run.model.logs):
        own = [one for one in acked if one.partition == number]
        checks.check_deliveries(log, before[number], group, own)


@step(weight=3)
def redrive(run):
    """Redrive a group's dead letters. A compacted topic takes only the latest record of a key."""
    system, model = run.system, run.model
    waiting = model.groups_with_pending_letters()
    group = run.rng.choice(waiting or GROUPS)
    only_for = run.rng.choice([None, group])
    if group not in waiting:
        consume(run, group, share=1)
    run.note(group, f"only for {only_for}")
    is_for_nobody = only_for and group not in run.groups  # the group was deleted
    try:
        result = system.admin.redrive(TOPIC, group, only_this_group=bool(only_for))
        assert not (is_for_nobody and result.redriven), result
    except UnknownGroup:
        assert is_for_nobody
        only_for = None
        result = system.admin.redrive(TOPIC, group, only_this_group=False)
    letters = checks.read_letters(system, group)
    sent = {(one.partition, one.record.offset) for one in letters if one.redriven}
    outcomes = []
    for number, log in enumerate(model.logs):
        may, must = log.entries.keys() - log.replaced(), log.required() - log.orphans()
        entries = dict(log.entries)
        marked = set()
        copied = set()
        for index, letter in enumerate(model.letters[group, number]):
            if letter.is_redriven:
                continue
            letter.is_redriven = (number, index) in sent
            is_stored = entries.get(letter.offset) is letter.entry
            if letter.is_redriven:
                # Of a record's dead letters, the first that the topic can take is sent.
                origin = letter.entry.origin
                marked.add(origin)
                is_latest = is_stored and letter.offset in may
                if origin not in copied and (is_latest or not log.is_compacted):
                    copied.add(origin)
                    log.append(letter.entry.content, only_for, origin)
                    outcomes.append(letter)
            else:
                is_keyless = letter.entry.content.key is None
                assert log.is_compacted, f"{letter} was not redriven: {result}"
                assert is_keyless or not (is_stored and letter.offset in must), (letter, result)
        assert marked == copied, "a dead letter replaced a newer record"
    assert result.redriven == len(outcomes), result
    checks.check_letters(model, group, letters)


@step(weight=2)
def rewind(run):
    """Move a group back to the start, and let it fail on its records again."""
    group = run.rng.choice(GROUPS)
    consume(run, group)
    run.system.admin.reset_group(group, TOPIC, "earliest", force=True)
    for log in run.model.logs:
        log.positions[group] = log.start
    consume(run, group, share=0.5)


@step(weight=1)
def discard(run):
    """Give up on a group's dead letters with one key."""
    waiting = run.model.groups_with_pending_letters()
    group = run.rng.choice(waiting or GROUPS)
    if group not in waiting:
        consume(run, group, share=1)
    key = run.rng.choice(KEYS)
    run.note(group, key)
    chosen = [
        letter
        for (owner, _), row in run.model.letters.items()
        for letter in row
        if owner == group and letter.entry.content.key == key and not letter.is_redriven
    ]
    count = run.system.admin.discard_dead_letters(
        TOPIC, group, match=lambda one: one.record.key == key
    )
    assert count == len(chosen)
    for letter in chosen:
        letter.is_redriven = True
    checks.check_letters(run.model, group, checks.read_letters(run.system, group))


@step(weight=3)
def compact(run):
    if run.model.scheduled is not None:
        run.system.admin.compact_topic(COMPANION)
    if "compact" in run.model.policy:
        run.system.admin.compact_topic(TOPIC)
        for log in run.model.logs:
            log.keep(log.entries.keys() - log.replaced())


@step(weight=1)
def replay(run):
    checks.check_replay(run.system, run.model)


@step(weight=1)
def retention(run):
    """Let everything expire by age or by size. A topic that is only compacted ignores that."""
    admin, model = run.system.admin, run.model
    name, value = run.rng.choice([("retention.ms", 1), ("retention.bytes", 0)])
    run.note(name)
    admin.alter_topic(TOPIC, {name: value}, accept_loss=True)
    if "delete" in model.policy:
        expire_all(run)
        admin.alter_topic(TOPIC, {name: None}, accept_loss=True)


def expire_all(run):
    """Wait until retention has deleted every record."""
    admin, ends = run.system.admin, [log.end for log in run.model.logs]
    for log in run.model.logs:
        log.delete_before(log.end)
    until(
        lambda: [one.log_start for one in admin.describe_topic(TOPIC).partitions] == ends,
        "retention",
    )


@step(weight=1.5)
def delete_records(run):
    number, log = run.partition()
    offset = log.start + round(run.rng.random() * (log.end - log.start))
    run.note(f"before {number}:{offset}")
    assert run.system.admin.delete_records(TOPIC, number, offset) == offset
    log.delete_before(offset)


@step(weight=1)
def add_partition(run):
    run.model.add_partition()
    run.system.admin.add_partitions(TOPIC, len(run.model.logs), force=True)


@step(weight=1.5)
def recreate_topic(run):
    run.system.admin.delete_topic(TOPIC)
    create_topic(run)
    produce(run)
    if run.model.groups_with_pending_letters() and run.rng.random() < 0.7:
        redrive(run)


@step(weight=1)
def restart(run):
    is_clean = run.rng.random() < 0.5
    run.note("clean restart" if is_clean else "crash")
    run.system.restart(is_clean)


def finish(run):
    """Compact, and give what is left to a replay, new groups and the groups that are behind."""
    compact(run)
    replay(run)
    pool_consume(run)
    behind = [
        one for one in run.groups if any(log.positions[one] < log.end for log in run.model.logs)
    ]
    for group in (*sorted(behind), "new"):
        consume(run, group, share=0)
