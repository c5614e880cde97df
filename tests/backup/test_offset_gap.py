"""`restore --offset-gap` keeps offsets that were stored elsewhere from pointing at new records."""

import pytest

from ringlog.client import Admin, Consumer
from tests.backup.conftest import contents
from tests.fixtures.clients import fill, make_topic

GAP = 100_000_000


def work_off(broker, group_id, mode="ordered"):
    seen = []
    settings = {"group_id": group_id, "group_mode": mode}
    with Consumer("t", bootstrap_servers=broker.address, **settings) as consumer:
        consumer.run(
            lambda one: seen.append(one.offset) if one.offset else consumer.reject(one),
            until_end=True,
        )
    return sorted(seen)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_every_reader_gets_all_new_records(site, mode):
    with site.source() as source:
        make_topic(source.address, "t", 2)
        work_off(source, "behind", mode)
        fill(source.address, "t", 1)
        work_off(source, "done", mode)
        site.now(source)
    with site.target() as target, Admin(target.address) as admin:
        assert "--offset-gap" in site.restore(target)
        for _ in range(2):
            assert "--offset-gap" not in site.restore(target, "--offset-gap", GAP)
        assert admin.describe_group("done").partitions[0].lag == 0
        assert admin.count_dead_letters("t", "done") == 1
        fill(target.address, "t", 4)
        new = list(range(GAP + 3, GAP + 7))
        with Consumer(bootstrap_servers=target.address) as consumer:
            assert [one.offset for one in consumer.replay("t", start={0: 5})] == new
        assert work_off(target, "done", mode) == new
        assert work_off(target, "behind", mode) == [2, *new]
        assert work_off(target, "new", mode) == [1, 2, *new]


def test_a_later_checkpoint_is_not_lost_in_the_gap(site):
    with site.source() as source, site.target() as target:
        make_topic(source.address, "t", 2)
        site.now(source)
        site.restore(target, "--offset-gap", 3)
        before = contents(target)
        fill(source.address, "t", 5)
        site.now(source)
        site.restore(target, code=3)
        site.restore(target, "--offset-gap", 3, code=3)
        assert contents(target) == before
