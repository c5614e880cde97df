"""Compares a compacted log with a dict, across appends, elections, retention and crashes."""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from ringlog.storage.compaction.key_map import ENTRY_BYTES
from ringlog.storage.integrity.findings import Severity
from ringlog.storage.integrity.verify import verify_data_directory
from ringlog.storage.log.producer_replay import PRODUCER_CACHES
from ringlog.storage.records.codec import Record
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.faults.crash.log_harness import NAME
from tests.fixtures.compaction import KeyedLog, batches_of, records_of, run_passes

KEYS = st.sampled_from([b"", b"a", b"b", b"c", b"d", b"k" * 24, b"k" * 200, None])
VALUES = st.sampled_from([None, b"", b"v", b"w" * 70, b"x" * 9000])


class CompactedLog(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.one = KeyedLog()
        self.expected: dict[int, Record] = {}

    @rule(
        rows=st.lists(st.tuples(KEYS, VALUES), min_size=1, max_size=6),
        producer=st.sampled_from([None, 1, 2]),
        compression=st.sampled_from([None, "gzip", "lz4", "zstd", "snappy"]),
        time_ms=st.integers(0, 50),
        repeats=st.sampled_from([1, 1, 20]),
    )
    def append(self, rows, producer, compression, time_ms, repeats):
        for _ in range(repeats):
            for record in self.one.append(rows, producer, compression, time_ms):
                self.expected[record.offset] = record

    @rule()
    def elect(self):
        self.one.new_term()

    @rule(max_keys=st.sampled_from([1, 3, 1000]), purge=st.booleans(), data=st.data())
    def compact(self, max_keys, purge, data):
        log = self.one.log
        ends = [header.next_offset for header, _data in batches_of(log)]
        target = max(log.compaction.target, data.draw(st.sampled_from([0, *ends[-4:]])))
        # The leader keeps the horizon below the last record, so it can fall inside a batch.
        horizon = min(log.compaction.clean, log.end.offset - 1) if purge else 0
        horizon = max(horizon, log.compaction.horizon)
        log.set_compaction(log.compaction.advanced(target, horizon))
        run_passes(log, memory_bytes=max_keys * ENTRY_BYTES)
        latest = {one.key: one.offset for one in self.expected.values() if one.offset < target}
        self.expected = {
            offset: one
            for offset, one in self.expected.items()
            if one.key is None
            or offset >= target
            or (latest[one.key] == offset and (one.value is not None or offset >= horizon))
        }

    @rule(step=st.integers(1, 8))
    def delete_records(self, step):
        log = self.one.log
        log.move_log_start(min(log.log_start + step, log.end.offset))
        self.one.flush()
        self.expected = {at: one for at, one in self.expected.items() if at >= log.log_start}

    @rule(mode=st.sampled_from(CrashMode))
    def crash_and_replay_producers(self, mode):
        before = self.one.log.producers.snapshot()
        self.one.marks.flush()
        disk = self.one.crashed(mode)
        for name in PRODUCER_CACHES:
            disk.directory().subdirectory(NAME).unlink(name)
        (report,) = verify_data_directory(disk.directory())
        assert all(one.severity is Severity.HARMLESS for one in report.findings), report.findings
        self.one = KeyedLog(disk)
        assert self.one.log.producers.snapshot() == before

    @rule(time_ms=st.integers(0, 60))
    def look_up_time(self, time_ms):
        log, records = self.one.log, self.expected.values()
        first = next((one for one in records if one.timestamp >= time_ms), None)
        found = log.offset_for_timestamp(time_ms, end=log.end.offset)
        assert found == (first and (first.offset, first.timestamp))

    @invariant()
    def holds_the_expected_records(self):
        assert records_of(self.one.log) == list(self.expected.values())

    @invariant()
    def no_batch_spans_a_control_entry(self):
        log = self.one.log
        edges = {log.end.offset, *(header.base_offset for header, _data in batches_of(log))}
        assert {entry.offset for entry in log.raft_log.entries} <= edges


TestCompactedLog = CompactedLog.TestCase
TestCompactedLog.settings = settings(
    max_examples=settings().max_examples // 2, stateful_step_count=25, deadline=None
)
