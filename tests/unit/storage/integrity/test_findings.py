"""Which findings make a partition count as damaged."""

from ringlog.storage.integrity.findings import PartitionVerdict, Severity


def test_only_serious_findings_mark_a_partition_as_damaged() -> None:
    verdict = PartitionVerdict("orders-3", [])
    seen = [verdict.is_damaged]
    verdict.add(Severity.HARMLESS, "x.index", "is a cache")
    verdict.add(Severity.TORN_TAIL, "x.log", "torn", position=5)
    seen.append(verdict.is_damaged)
    verdict.add(Severity.DAMAGE, "x.log", "flipped", position=7)
    seen.append(verdict.is_damaged)
    assert seen == [False, False, True]
    assert [finding.position for finding in verdict.findings] == [0, 5, 7]
