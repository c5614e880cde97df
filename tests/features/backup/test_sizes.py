"""Restores whose record of the original outgrows a short topic setting, on both registries."""

from ringlog.client import Admin
from ringlog.client.protocol.ancestors import ancestors_of
from tests.features.backup.conftest import contents
from tests.fixtures.clients import fill, make_topic_at

WIDE = 100
STARTS = [2 * 10**9] * WIDE
ENDS = [start + 1 for start in STARTS]


def test_a_wide_topic_with_large_offsets_is_restored(site, either_registry):
    with site.source(**either_registry()) as source, site.target(**either_registry()) as target:
        make_topic_at(source.address, "t", STARTS)
        fill(source.address, "t", WIDE, WIDE)
        site.now(source)
        site.restore(target)
        assert contents(target)[0] == contents(source)[0]
        with Admin(target.address) as admin:
            (original,) = ancestors_of(admin.describe_topic("t").config)
        assert original.ends == tuple(ENDS)
        assert len(site.run("topic", "describe", "t", "-b", target.address)[1]) < 20_000
        fill(target.address, "t", 1)
