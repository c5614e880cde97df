"""A restored topic knows the newest timestamp that the original had deleted."""

from tests.fixtures import deleted_records


def test_a_restored_topic_refuses_exactly_the_incomplete_ranges(site):
    with site.source() as source:
        deleted_records.create(source.address)
        site.now(source)
    with site.target() as target:
        site.restore(target)
        deleted_records.check(target.address)
