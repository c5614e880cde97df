"""A `segment-times` file of format 1 stays readable. Never change the sample."""

from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.log.segment_times import SegmentTimes, load_segment_times
from ringlog.storage.segments.segment import PartitionFiles

FORMAT_1 = (
    b'{"crc32c":"97ff4481","format":1,"body":{"base_offset":40,'
    b'"contents":[42,300,900],"created_ms":1000,"appended_ms":2000}}\n'
)
WITH_ARRIVALS = (
    b'{"crc32c":"75e4767b","format":1,"body":{"base_offset":40,'
    b'"contents":[42,300,900],"created_ms":1000,"appended_ms":2000,"arrivals":[0,500,41,2000]}}\n'
)


def test_format_1_is_read(tmp_path):
    (tmp_path / "segment-times").write_bytes(FORMAT_1 * 2)
    files = PartitionFiles(RealDirectory(tmp_path), seed=7, index_interval_bytes=1)
    assert load_segment_times(files) == SegmentTimes(40, (42, 300, 900), 1000, 2000)


def test_format_1_with_arrivals_is_read(tmp_path):
    (tmp_path / "segment-times").write_bytes(WITH_ARRIVALS * 2)
    files = PartitionFiles(RealDirectory(tmp_path), seed=7, index_interval_bytes=1)
    assert load_segment_times(files).arrivals == (0, 500, 41, 2000)
