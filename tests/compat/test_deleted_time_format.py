"""The newest deleted timestamp stays readable wherever it is stored. Never change a sample."""

import msgspec

from ringlog.archive.formats import PartitionCopy
from ringlog.client.protocol.messages import DELETED_TIME
from ringlog.registry.history import HistoryRow
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.state.start_state import load_start_state
from tests.unit.broker.core_bench import NOW_MS, Bench, batch

TIME_MS = 1_700_000_000_005
START_STATE = (
    b'{"crc32c":"293347e1","format":1,"body":{"base_offset":40,"base_own":0,"term_before":0,'
    b'"configuration":["a"],"learners":[],"generation":0,"producers":{"producers":[]},'
    b'"log_start":40,"reset_under_way":false,"deleted_ms":1700000000005}}\n'
)
ROW = b"[40,50,0,0,0,1700000000005]"
"""A partition in a backup, and also in the registry's record of a history."""


def test_the_samples_are_read(tmp_path):
    (tmp_path / "start-state").write_bytes(START_STATE * 2)
    assert load_start_state(RealDirectory(tmp_path), seed=7).deleted_ms == TIME_MS
    for kind in (PartitionCopy, HistoryRow):
        assert msgspec.json.decode(ROW, type=kind).deleted_ms == TIME_MS


def test_a_time_that_an_earlier_release_has_not_stored_is_estimated():
    bench = Bench(retention_check_interval_ms=1000)
    bench.create()
    bench.produce(batch(b"a", at_ms=NOW_MS - 9))
    bench.partition().close_segment(NOW_MS)
    bench.produce(batch(b"b", at_ms=NOW_MS - 5))
    bench.delete_records(1)
    bench.partition().log.deleted_ms = -1
    assert bench.offset_at(DELETED_TIME) == NOW_MS - 5

    bench.delete_records(2)
    bench.partition().log.deleted_ms = -1
    bench.advance(2000)
    found_empty_ms = bench.offset_at(DELETED_TIME)
    assert NOW_MS < found_empty_ms <= bench.now_ms()
    bench.advance(5000)
    assert bench.restarted().offset_at(DELETED_TIME) == found_empty_ms
