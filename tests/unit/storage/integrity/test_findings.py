"""Which findings make a partition count as damaged."""

from ringlog.storage.integrity.findings import PartitionReport, Severity


def test_only_serious_findings_mark_a_partition_as_damaged() -> None:
    report = PartitionReport("orders-3", [])
    seen = [report.is_damaged]
    report.add(Severity.HARMLESS, "x.index", "is a cache")
    report.add(Severity.TORN_TAIL, "x.log", "torn", position=5)
    seen.append(report.is_damaged)
    report.add(Severity.DAMAGE, "x.log", "flipped", position=7)
    seen.append(report.is_damaged)
    assert seen == [False, False, True]
    assert [finding.position for finding in report.findings] == [0, 5, 7]
