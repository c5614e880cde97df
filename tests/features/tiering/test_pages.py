"""Long lists of spans are stored in pages, for histories and for ordinary backups."""

import random
from itertools import count

import pytest

from ringlog.archive.archive import Archive
from ringlog.archive.formats import Copy, PartitionCopy, Share, Span
from ringlog.archive.history_retention import Retention, expired_ends
from ringlog.archive.span_editor import SpanEditor
from ringlog.archive.span_tree import SpanTree
from ringlog.client import Admin
from ringlog.client.errors import PartitionDamaged
from ringlog.tools.simulator.tiering.store import Bucket
from tests.features.backup.conftest import contents
from tests.features.backup.workloads import ask
from tests.features.tiering.conftest import (
    create,
    expire_all,
    fetch,
    fill,
    offload,
    packs,
    pages,
    rounds_until,
    start,
    value_of,
)


@pytest.mark.parametrize("seed", range(5))
def test_a_tree_behaves_as_the_plain_list(seed):
    rng, names = random.Random(seed), (f"{number:012}-a" for number in count(1))
    tree = SpanTree(Archive(Bucket(), "cluster"), b"t")
    editor = SpanEditor(tree, lambda: next(names))
    plain, head, rows = [], (), [PartitionCopy()] * 3
    for now in range(150):
        before = list(rows)
        numbers = rng.sample(range(3), rng.randint(1, 3))
        shares = {n: Share(rows[n].end, 10, 0, now + rng.randint(-9, 9)) for n in numbers}
        for n in numbers:
            rows[n] = PartitionCopy(rows[n].start + rng.randint(0, 5 - n), rows[n].end + 6)
        span = Span(next(names), now, 1, 30, {n: rows[n].end for n in numbers}, 1, now, shares)
        plain = [
            one for one in (*plain, span) if any(rows[n].start < one.ends[n] for n in one.ends)
        ]
        head = editor.trimmed((*head, span), before, rows)
        if len(head) > 3:
            head = editor.folded(head)
        if len(plain) > 1 and rng.random() < 0.1:
            head = editor.replaced(head, plain.pop(rng.randrange(len(plain))), Span("", 0))
        assert list(tree.walk(head)) == plain
        limits = Retention(rng.randint(-1, 60), rng.randint(-1, 400), now, now)
        paged, whole = (Copy("", 0, tuple(rows), tuple(one)) for one in (head, plain))
        assert expired_ends(tree, paged, limits) == expired_ends(tree, whole, limits)


def test_a_span_stays_listed_while_its_page_is_missing():
    """Otherwise its placeholder would be dropped, and with it the protection from expiry."""
    bucket, names = Bucket(), (f"{number:012}-a" for number in count(1))
    tree = SpanTree(Archive(bucket, "cluster"), b"t")
    spans = tuple(
        Span(next(names), 0, 1, 10, {0: n + 1}, 1, 0, {0: Share(n, 10, 0, 0)}) for n in range(5)
    )
    head = SpanEditor(tree, lambda: next(names)).folded(spans)
    bucket.damage.update(dict.fromkeys(bucket.objects))
    assert spans[1] not in tree.walk(head)
    assert tree.listed(head, [spans[1].name, next(names)]) == {spans[1].name}


@pytest.mark.parametrize("is_tiered", ["true", "false"])
def test_pages_and_their_packs_are_healed_restored_and_expired(site, is_tiered):
    with start(site, backup_retention_ms=1000) as broker, Admin(broker.address) as admin:
        create(broker, remote_storage_enable=is_tiered, local_retention_bytes=-2)
        fill(broker, range(800))
        site.now(broker)
        expire_all(site, broker)
        stored = sorted(set(packs(site) + site.packs()) - set(pages(site)))
        for path in (stored[0], pages(site)[0]):
            path.write_bytes(b"corrupt")
        assert site.run("backup", "verify", "-b", broker.address)[0] == 6
        site.now(broker)
        assert site.run("backup", "verify", "-b", broker.address)[0] == 0
        with site.target() as target:
            site.restore(target)
            assert contents(target) == contents(broker)
        for number in (0, 1):
            admin.delete_records("t", number, 800)
        rounds_until(broker, lambda: not packs(site) + site.packs() + pages(site))


def test_a_page_that_cannot_be_read_is_damage_and_lets_no_pack_expire(site):
    with start(site) as broker:
        create(broker)
        fill(broker, range(800))
        offload(broker)
    stored, aside = packs(site), {path: path.read_bytes() for path in pages(site)}
    for path in aside:
        path.unlink()
    with start(site, backup_retention_ms=1000) as broker:
        with pytest.raises(PartitionDamaged, match="both copies"):
            fetch(broker, 0)
        rounds_until(broker, lambda: ask(broker.address).losses)
        expire_all(site, broker)
        assert packs(site) == stored
        with site.target() as target:
            assert "lacks the offsets 0 to" in site.restore(target, code=6)
        for path, data in aside.items():
            path.write_bytes(data)
        rounds_until(broker, lambda: not ask(broker.address).problems)
        assert len(contents(broker)[0]) == 1600


def test_a_quiet_partition_keeps_no_deleted_records_in_the_store(site):
    with start(site, backup_retention_ms=1000) as broker:
        create(broker, retention_bytes=50_000)
        for number in range(12):
            fill(broker, range(40 * number, 40 * number + 40), [0])
            fill(broker, [number], [1])
            site.now(broker)
        rounds_until(broker, lambda: not packs(site, value_of(0, 200)))
        assert sum(one[0] for one in contents(broker)[0]) == 12


def test_records_deleted_while_their_page_was_missing_leave_the_store(site):
    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, range(1200), [0])
        offload(broker)
    aside = {path: path.read_bytes() for path in pages(site)}
    for path in aside:
        path.unlink()
    with start(site, backup_retention_ms=1000) as broker, Admin(broker.address) as admin:
        admin.delete_records("t", 0, 600)
        expire_all(site, broker)
        for path, data in aside.items():
            path.write_bytes(data)
        rounds_until(broker, lambda: not packs(site, value_of(0, 0)))
        assert len(contents(broker)[0]) == 600
