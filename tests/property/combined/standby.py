"""The steps and checks of a sequence that also has a standby site.

The other steps act on the primary, which is `run.system`. The rule is that whenever `mirror status`
says that the standby has caught up, a client cannot tell the sites apart.
"""

from contextlib import ExitStack, contextmanager
from copy import copy
from unittest.mock import patch

from msgspec.structs import replace

from ringlog.client.errors import RinglogError
from ringlog.client.protocol.mirror import LINEAGE_SETTING
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.status import differences_between, with_problems
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.mirror import mirroring, site_client
from tests.fixtures.waiting import until
from tests.property.combined import checks, steps
from tests.property.combined.model import Content
from tests.property.combined.steps import Run, step
from tests.property.combined.system import COMPANION, TOPIC, System, content_of

STEPS = dict(steps.STEPS)
"""The weight of each step, including those that need no standby."""


class PairRun(Run):
    """The state of a sequence with two sites."""

    def __init__(self, primary, standby, rng):
        super().__init__(primary, rng)
        self.standby = standby
        self.needs_failback = False
        self.is_mirroring = False
        self._mirror = ExitStack()

    def set_mirror(self, is_on):
        if is_on and not self.is_mirroring:
            self._mirror.enter_context(mirroring(self.system.address, self.standby.address))
        elif not is_on:
            self._mirror.close()
        self.is_mirroring = is_on

    def swap(self):
        self.system, self.standby = self.standby, self.system
        for log in self.model.logs:
            log.forget_compaction()

    def differences(self):
        """Return what `mirror status` lists. The standby has caught up if that is nothing."""
        source, target = self.system.client, self.standby.client
        try:
            topics = with_problems([], source, target, target.survey())
            found = differences_between(source, target)
        except RinglogError as error:
            return [str(error)]
        return [*(one.problem for one in topics), *(one.text for one in found)]

    def check(self):
        super().check()
        if not self.is_mirroring and not self.differences():
            check_equal(self)


@contextmanager
def pair_run(folder, rng):
    """Yield the run of a new pair, whose mirror looks for changes more often than in production."""
    with ExitStack() as stack:
        stack.enter_context(patch("ringlog.services.mirror.run.STEP_S", 0.15))
        stack.enter_context(patch("ringlog.services.mirror.reconciliation.INTERVAL_MS", 300))
        sites = []
        for name in ("first", "second"):
            sites.append(site := System(folder / name, f"{HOST}:{free_port()}"))
            stack.callback(site.stop)
            site.client = stack.enter_context(site_client(site.address))
        run = PairRun(*sites, rng)
        stack.callback(run.set_mirror, is_on=False)
        run.set_mirror(is_on=True)
        until(lambda: not run.differences(), run.differences)
        yield run


def _records(site, name, model):
    """Return a topic's records. Each site compacts by itself, so then only the live keys count."""
    found = sorted(site.replay(name), key=lambda one: (one.partition, one.offset))
    if name == TOPIC:
        for number, log in enumerate(map(copy, model.logs)):
            log.forget_compaction()
            own = [(one.offset, content_of(one)) for one in found if one.partition == number]
            checks.check_read(log, own, f"a replay of partition {number} at {site.address}")
        if "compact" in model.policy:
            for_all = (r for r in found if not model.logs[r.partition].written[r.offset].only_for)
            latest = {(one.partition, one.key): one for one in for_all}
            found = [one for one in latest.values() if one.value is not None]
    elif name == COMPANION:
        found = [one for one in {r.key: r for r in found}.values() if one.value is not None]
    return {(r.partition, r.offset): (content_of(r), r.headers, r.timestamp) for r in found}


def view_of(site, model):
    """Return what a client can learn about a site, by subject."""
    admin, view = site.admin, {}
    for name in admin.list_topics():
        if ".unmirrored." in name:  # saved by a failback, for the operator
            continue
        topic = admin.describe_topic(name)
        settings = {**topic.config, LINEAGE_SETTING: None, DEAD_LETTER_OF: None}  # these have UUIDs
        view["settings", name] = settings
        view["bounds", name] = [(one.log_start, one.high_watermark) for one in topic.partitions]
        view["records", name] = _records(site, name, model)
        if group := topic.config.get(DEAD_LETTER_OF, "").partition(":")[2]:
            view["dead letters", group] = [
                replace(one, record=(one.record.partition, one.record.offset))
                for one in checks.read_letters(site, group)
            ]
    for group in (admin.describe_group(one.group_id) for one in admin.list_groups()):
        # Retries are not copied. At the standby, their records are simply not delivered yet.
        progress = {
            (one.topic, one.partition): (one.committed, one.unsettled - one.retrying)
            for one in group.partitions
            if one.committed > 0 or one.unsettled > one.retrying
        }
        if progress:  # a group belongs to the pair once it has progress in a mirrored topic
            view["group settings", group.group_id] = group.settings
            view["progress", group.group_id] = progress
    return view


def check_equal(run):
    """A client cannot tell the sites apart."""
    ours, theirs = view_of(run.system, run.model), view_of(run.standby, run.model)
    for key in sorted({*ours, *theirs}):
        here, there = ours.get(key), theirs.get(key)
        assert here == there, f"{key}: the primary has {here!s:.900}, the standby {there!s:.900}"


@step(weight=3, among=STEPS)
def catch_up(run):
    """Wait until the standby has caught up, and compare the sites while no mirror changes them."""

    def has_caught_up():
        run.set_mirror(is_on=True)
        if run.differences():
            return False
        run.set_mirror(is_on=False)
        return not run.differences()

    until(has_caught_up, run.differences)
    run.needs_failback = False
    check_equal(run)
    run.set_mirror(is_on=run.rng.random() < 0.5)
    run.note("then mirrors" if run.is_mirroring else "then an outage")


@step(weight=2, among=STEPS)
def toggle_mirror(run):
    run.set_mirror(not run.is_mirroring)
    run.note("on" if run.is_mirroring else "off")


@step(weight=1, among=STEPS)
def restart_standby(run):
    run.standby.restart(is_clean=run.rng.random() < 0.5)


@step(weight=3, among=STEPS)
def switch(run):
    """A planned switch, which loses nothing whether or not a mirror runs."""
    if run.needs_failback:
        catch_up(run)
    until(lambda: _responds(run.system) and _responds(run.standby), "both sites")
    assert Promoter(run.system.client, run.standby.client).promote().is_drained
    run.swap()


def _responds(site):
    try:
        return site.client.survey()
    except RinglogError:
        return None


@step(weight=2, among=STEPS)
def fail_over(run):
    """Promote the standby without the primary, which has taken records that are not copied."""
    catch_up(run)
    run.set_mirror(is_on=False)
    rng, old, (number, log) = run.rng, run.system, run.partition()
    keys = rng.sample(steps.KEYS, rng.randint(0, 2))
    lost = [Content(key, b"lost", ()) for key in keys]
    offsets = old.write_native(number, lost, None)
    readers = sorted(g for g in run.groups if all(one.positions[g] for one in run.model.logs))
    if readers and rng.random() < 0.5:
        run.note("read by", group := rng.choice(readers))
        with old.consumer(TOPIC, group_id=group, on_lost=id) as consumer:
            consumer.run(id, until_end=True)
    run.note(f"loses {keys} at {number}:{log.end}")
    with patch("ringlog.services.mirror.promotion.gap_for", return_value=0):  # as the model does
        epoch = Promoter(None, run.standby.client, force=True).promote().site.epoch
    run.swap()
    run.needs_failback = True
    if rng.random() < 0.5:
        run.note("fails back,")
        catch_up(run)
        saved = old.replay(f"{TOPIC}.unmirrored.{epoch}") if lost else []
        assert [(r.offset, content_of(r)) for r in saved] == list(zip(offsets, lost, strict=True))


@step(weight=2, among=STEPS)
def change_group(run):
    """Alter, rewind or delete a group."""
    rng, admin = run.rng, run.system.admin
    known = sorted(run.groups & {one.group_id for one in admin.list_groups()})
    if not known:
        steps.consume(run)
        return
    group, how = rng.choice(known), rng.choice(["alter", "rewind", "delete"])
    run.note(how, group)
    if how == "alter":
        admin.alter_group(group, retry_backoff_max_ms=rng.randint(1, 999))
        return
    if how == "rewind":
        admin.reset_group(group, TOPIC, "earliest")
    else:
        admin.delete_group(group)
        run.groups.remove(group)
    for log in run.model.logs:
        log.positions[group] = 0


@step(weight=1, among=STEPS)
def extend_retention(run):
    """Write just after retention was extended, when the standby may still have the old setting."""
    if "delete" not in run.model.policy:
        return
    run.system.admin.alter_topic(TOPIC, {"retention.ms": 1}, accept_loss=True)
    steps.expire_all(run)
    catch_up(run)
    run.set_mirror(is_on=True)
    run.system.admin.alter_topic(TOPIC, {"retention.ms": None})
    steps.produce(run)


def finish(run):
    """Compare the sites, and end the sequence on the other one."""
    catch_up(run)
    switch(run)
    run.check()
    steps.finish(run)
