"""Copies record batches from the leaders of one site to those of another, without decoding them.

A *lane* is a thread that appends one fetch's batches while its next fetch is in flight. Its
partitions have the same leaders on both sides, so a broker that is slow or down delays only its own
partitions. A backlog does not delay the others either: partitions that have caught up come first in
a fetch, and fetches shrink until they no longer queue up on the link.

A lane keeps no progress of its own. Each append returns the target's committed log end, and the
next fetch starts there. Before a lane continues a log that it has not written itself, it checks
that the last batch is the same on both sides.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import islice
from math import ceil, inf
from typing import NamedTuple, Self

from ringlog.client.errors import ErrorCode, ErrorInfo, RinglogError, error_from
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.requests import AtBroker
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import (
    DELETED_TIME,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)
from ringlog.client.protocol.mirror import (
    MAX_APPEND_BATCHES,
    UNKNOWN,
    LocalSource,
    MirrorAppendRequest,
    MirrorAppendResponse,
    MirrorPartition,
    SiteTopic,
    cut_into_frames,
)
from ringlog.client.protocol.owned_topics import progress_of
from ringlog.services.mirror.comparison import (
    CONCURRENT_READS,
    DIVERGED,
    Prefix,
    batch_request,
    compare,
    differ,
    header_in,
)
from ringlog.services.mirror.scheduled import ready_companions
from ringlog.services.mirror.sites import Problems, SiteClient, Survey, TimedResponse, log
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.records.runs import iter_runs, size_within
from ringlog.storage.types import Buffer

BUFFER_BYTES = 6 << 20
"""The fetch size of all lanes together. Each holds two responses, which may be a batch larger."""
MAX_FETCH_BYTES = 4 << 20
MIN_FETCH_BYTES = 32 << 10
QUEUE_MS = 250
"""How much longer than the link's round trip a fetch of a backlog should take."""
LANE_PARTITIONS = 500
MIN_LANES = 4
"""The least number of lanes to spread partitions over, so that fetches run side by side."""

WAIT_MS = 250
"""The long-poll time of a fetch, and the interval at which idle partitions report their lag."""
RETRY_MS = 250
RECHECK_MS = 5_000

_Header = BatchHeader | ErrorInfo | None


class Route(NamedTuple):
    """A source topic and its copy."""

    source: SiteTopic
    target: SiteTopic
    origin: str
    starts: tuple[int, ...] = ()
    """For each partition, the offset below which records are left out. Empty to copy all."""
    ends: tuple[int, ...] = ()
    """If both topics are on the target site, the offsets up to which its brokers copy directly."""


class _Pair(NamedTuple):
    """One partition to copy. Hashable, unlike `Route`."""

    source: str
    source_uuid: bytes
    target: str
    target_uuid: bytes
    partition: int
    origin: str
    start: int
    end: int
    after: int = 0
    """For a companion, the number of partitions of the topic that must be copied before it."""
    is_compacted: bool = False


@dataclass(slots=True)
class _Cursor:
    pair: _Pair
    offset: int = UNKNOWN
    """The target's log end."""
    resume: int = UNKNOWN
    """Where the records to copy resume. It matters only if it is above `offset`."""
    leader_epoch: int = NO_EPOCH
    """The source's leader epoch of the batch before `offset`."""
    is_checked: bool = False
    due_ms: int = 0
    reported_ms: int = 0
    is_behind: bool = False
    """Whether the last fetch left records at the source."""
    served_round: int = 0


class _Fetched(NamedTuple):
    cursor: _Cursor
    source_end: int = UNKNOWN
    data: Buffer = b""


class _Fetch(NamedTuple):
    """A fetch in flight."""

    cursors: list[_Cursor]
    rows: list[FetchPartition]
    response: Future[TimedResponse]


class Copier:
    """Runs the lanes between two sites for the duration of a `with` block."""

    def __init__(self, source: SiteClient, target: SiteClient, problems: Problems) -> None:
        self.source, self.target, self.problems = source, target, problems
        self.fetch_bytes = MAX_FETCH_BYTES
        self.round_trip_ms = inf
        """The duration of the fastest fetch."""
        self._lanes: dict[tuple[int, ...], _Lane] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop all lanes. A request that is in flight may still be applied."""
        for lane in self._lanes.values():
            lane.stopped.set()
        self._lanes = {}

    def assign(self, routes: Sequence[Route], source: Survey, target: Survey) -> None:
        """Copy exactly these routes from now on, between the leaders in the two surveys."""
        wanted: dict[tuple[int, int], list[_Pair]] = defaultdict(list)
        for one, copy, origin, starts, ends in routes:
            names = (one.name, one.topic_uuid, copy.name, copy.topic_uuid)
            owner = source.topics.get(progress_of(copy.name, one.config))
            after = owner.partitions if owner and not ends else 0
            is_compacted = "compact" in one.config.get("cleanup.policy", "")
            for number in range(min(one.partitions, copy.partitions)):
                here = source.leaders.get((one.name, number))
                there = target.leaders.get((copy.name, number))
                if here is not None and there is not None:
                    start, end = starts[number] if starts else 0, ends[number] if ends else UNKNOWN
                    pair = _Pair(*names, number, origin, start, end, after, is_compacted)
                    wanted[here, there].append(pair)
        lanes: dict[tuple[int, ...], _Lane] = {}
        for (here, there, share), partitions in _spread(wanted).items():
            for first in range(0, len(partitions), LANE_PARTITIONS):
                key = (here, there, target.record.epoch, share, first)
                lanes[key] = self._lanes.pop(key) if key in self._lanes else _Lane(self, *key[:3])
                lanes[key].assign(partitions[first : first + LANE_PARTITIONS])
        self.stop()
        self._lanes = lanes
        self.fetch_bytes = min(
            MAX_FETCH_BYTES,
            BUFFER_BYTES // max(1, len(lanes)),
            self.target.client.network.max_message_bytes or MAX_FETCH_BYTES,
        )


class _Lane:
    """Copies partitions from one source broker to one target broker."""

    def __init__(self, copier: Copier, source_id: int, target_id: int, site_epoch: int) -> None:
        self.stopped = threading.Event()
        self._copier = copier
        self._source, self._target = AtBroker(source_id), AtBroker(target_id)
        self._site_epoch = site_epoch
        self._subject = f"copying records from broker {source_id} to broker {target_id}"
        self._cursors: dict[_Pair, _Cursor] = {}
        self._rounds = 0
        self._fetch_bytes = 2 * MIN_FETCH_BYTES
        self._ahead: _Fetch | None = None
        self._thread = threading.Thread(target=self._run, name="ringlog-mirror", daemon=True)

    def assign(self, partitions: list[_Pair]) -> None:
        self._cursors = {one: self._cursors.get(one) or _Cursor(one) for one in partitions}
        if self._thread.ident is None:
            self._thread.start()
        elif not self._thread.is_alive():
            raise RuntimeError("a thread that copies records has failed; see its traceback")

    def _run(self) -> None:
        problems = self._copier.problems
        while not self.stopped.is_set():
            try:
                self._copy_once()
                problems.report_if_lasting(self._subject, None)
            except RinglogError as error:
                self._ahead = None
                problems.report_if_lasting(self._subject, error)
                self.stopped.wait(RETRY_MS / 1000)
        problems.report_if_lasting(self._subject, None)

    def _copy_once(self) -> None:
        now_ms = monotonic_ms()
        due = [one for one in self._cursors.values() if one.due_ms <= now_ms]
        self._append([_Fetched(one) for one in due if one.offset == UNKNOWN])
        remote = [one for one in due if one.pair.end == UNKNOWN]
        local = [one for one in due if UNKNOWN < one.offset < one.pair.end]
        self._check([one for one in remote if one.offset != UNKNOWN and not one.is_checked])
        self._append([_Fetched(one) for one in local[:MIN_LANES]])
        if fetch := self._ahead or self._start_fetch(remote, []):
            fetched = self._in_order(self._finish_fetch(fetch))
            self._ahead = self._start_fetch(remote, fetched)
            while fetched and not self.stopped.is_set():
                fetched = self._append(fetched)
        elif not local:
            self.stopped.wait(RETRY_MS / 1000)

    def _in_order(self, fetched: list[_Fetched]) -> list[_Fetched]:
        """Leave out the batches of companions whose topics are still behind, after a wait."""
        pairs = (one.cursor.pair for one in fetched if one.data)
        if not (waiting := {pair.source: pair.after for pair in pairs if pair.after}):
            return fetched
        ready = ready_companions(self._copier.source, self._copier.target, waiting, self.stopped)
        return [one for one in fetched if one.cursor.pair.source not in waiting.keys() - ready]

    def _start_fetch(self, cursors: list[_Cursor], before: list[_Fetched]) -> _Fetch | None:
        """Fetch what follows the batches in `before`, or else the target's log end."""
        positions = {id(one): (max(one.offset, one.resume), one.leader_epoch) for one in cursors}
        for cursor, source_end, data in before:
            for _, last in deque(iter_runs(data), maxlen=1):
                positions[id(cursor)] = (last.next_offset, last.leader_epoch)
                cursor.is_behind = last.next_offset < source_end
        ready = [one for one in cursors if one.is_checked]
        if not ready or self.stopped.is_set():
            return None
        ready.sort(key=lambda one: (one.is_behind, one.served_round))  # the first can fill it
        total_bytes = min(self._fetch_bytes, self._copier.fetch_bytes)
        each_bytes = total_bytes // min(max(1, sum(one.is_behind for one in ready)), 4)
        rows = []
        for one in ready:
            offset, epoch = positions[id(one)]
            where = (one.pair.source, one.pair.source_uuid, one.pair.partition)
            rows.append(FetchPartition(*where, offset, each_bytes, epoch))
        request = FetchRequest(WAIT_MS, 1, total_bytes, rows, reads_gaps=True)
        return _Fetch(ready, rows, self._copier.source.start(self._source, request))

    def _finish_fetch(self, fetch: _Fetch) -> list[_Fetched]:
        response, took_ms = fetch.response.result()
        results = response.expect(FetchResponse).results
        self._resize(sum(map(len, response.frames)), took_ms)
        self._rounds += 1
        fetched, now_ms = [], monotonic_ms()
        for cursor, asked, row in zip(fetch.cursors, fetch.rows, results, strict=True):
            if not cursor.is_checked or asked.offset != max(cursor.offset, cursor.resume):
                continue  # the last append failed, or a second mirror was faster
            if row.error is None:
                data = memoryview(response.frames[row.frame] if row.frame >= 0 else b"")
                cursor.is_behind = asked.offset < row.high_watermark
                cursor.served_round = self._rounds if data else cursor.served_round
                if data or cursor.resume > cursor.offset or now_ms >= cursor.reported_ms + WAIT_MS:
                    # A failover would also lose the records behind an unfinished transaction.
                    source_end = row.high_watermark + row.held_back
                    fetched.append(_Fetched(cursor, source_end, data))
            elif row.error.code == ErrorCode.OFFSET_OUT_OF_RANGE and row.log_start > cursor.offset:
                cursor.resume, cursor.leader_epoch = row.log_start, NO_EPOCH
            else:
                self._on_error(cursor, row.error)
        return fetched

    def _resize(self, received_bytes: int, took_ms: int) -> None:
        """Adapt the fetch size to the rate at which a large response has arrived."""
        copier, size = self._copier, min(self._fetch_bytes, self._copier.fetch_bytes)
        copier.round_trip_ms = min(copier.round_trip_ms, took_ms)
        if 4 * received_bytes >= size:
            fitting = int(received_bytes * (copier.round_trip_ms + QUEUE_MS) / max(1, took_ms))
            self._fetch_bytes = max(MIN_FETCH_BYTES, min(fitting, 4 * size))

    def _append(self, fetched: list[_Fetched]) -> list[_Fetched]:
        """Append as many batches as the target takes in one request, and return the rest."""
        if not fetched:
            return []
        rows, frames = [], list[Buffer]()
        most = max(1, MAX_APPEND_BATCHES // max(1, sum(bool(one.data) for one in fetched)))
        deleted = self._deleted_times([one.cursor for one in fetched])
        frame_bytes = self._copier.target.client.network.max_message_bytes or MAX_FRAME_BYTES
        for cursor, source_end, data in fetched:
            pair, frame = cursor.pair, len(frames) if data else UNKNOWN
            cut = size_within(data, most)
            frames += (pieces := cut_into_frames(data[:cut], frame_bytes))
            is_local = UNKNOWN < cursor.offset < pair.end
            rows.append(
                MirrorPartition(
                    *(pair.target, pair.target_uuid, pair.partition, pair.origin),
                    *(cursor.offset, cursor.resume, source_end, frame),
                    LocalSource(pair.source, pair.source_uuid, pair.end) if is_local else None,
                    len(pieces) or 1,
                    deleted.get(pair, UNKNOWN),
                )
            )
        request = MirrorAppendRequest(self._site_epoch, rows)
        response, rest = self._copier.target.call_once(self._target, request, frames), []
        for one, row in zip(fetched, response.expect(MirrorAppendResponse).results, strict=True):
            if row.error is not None:
                self._on_error(one.cursor, row.error)
            elif data := self._advance(one, row.end):
                rest.append(_Fetched(one.cursor, UNKNOWN, data))
        return rest

    def _deleted_times(self, cursors: list[_Cursor]) -> dict[_Pair, int]:
        """Return the newest deleted timestamp of each partition that skips deleted records.

        A partition whose leader cannot tell gets -1, and the target then estimates the time.
        """
        pairs = [one.pair for one in cursors if one.resume > max(one.offset, one.pair.start)]
        if not pairs:
            return {}
        rows = [
            ListOffsetsPartition(one.source, one.source_uuid, one.partition, DELETED_TIME)
            for one in pairs
        ]
        response = self._copier.source.call_once(self._source, ListOffsetsRequest(rows))
        results = response.expect(ListOffsetsResponse).results
        return {pair: row.offset for pair, row in zip(pairs, results, strict=True)}

    def _advance(self, fetched: _Fetched, end: int) -> Buffer:
        """Move a cursor to the target's log end, and return the fetched batches that follow."""
        cursor, pair, rest = fetched.cursor, fetched.cursor.pair, fetched.data[:0]
        if 0 < cursor.offset < cursor.resume <= end:
            text = "%s-%d: the source deleted offsets %d to %d before they were copied"
            log.warning(text, pair.source, pair.partition, cursor.offset, cursor.resume - 1)
        if end != cursor.offset:
            cursor.leader_epoch, cursor.is_checked = NO_EPOCH, False
            cursor.offset, cursor.resume = end, pair.start
            for position, header in iter_runs(fetched.data, split_at=end):
                if header.next_offset == end:
                    cursor.leader_epoch, cursor.is_checked = header.leader_epoch, True
                    rest = fetched.data[position + header.size_bytes :]
                    break
        if fetched.source_end != UNKNOWN:
            cursor.reported_ms = monotonic_ms()
            self._copier.problems.report((pair.source, pair.partition), None)
        return rest

    def _check(self, cursors: list[_Cursor]) -> None:
        """Compare the batch before each cursor on both sides, if both still have it."""
        for cursor in cursors:
            cursor.is_checked = cursor.offset == 0
        waiting = (one for one in cursors if not one.is_checked)
        while part := list(islice(waiting, CONCURRENT_READS // MIN_LANES)):
            reads = []
            for cursor in part:
                pair, offset = cursor.pair, cursor.offset - 1
                here = FetchPartition(pair.source, pair.source_uuid, pair.partition, offset, 1)
                there = FetchPartition(pair.target, pair.target_uuid, pair.partition, offset, 1)
                ours = self._copier.source.start(self._source, batch_request(here))
                reads.append((ours, self._copier.target.start(self._target, batch_request(there))))
            for cursor, both in zip(part, reads, strict=True):
                self._compare(cursor, *(header_in(r.result()[0], cursor.offset - 1) for r in both))

    def _compare(self, cursor: _Cursor, original: _Header, copy: _Header) -> None:
        if isinstance(original, ErrorInfo):
            self._on_error(cursor, original)
        elif isinstance(copy, ErrorInfo):
            self._on_error(cursor, copy)
        elif original and copy and (code := self._mismatch(cursor, original, copy)):
            self._on_error(cursor, ErrorInfo(code, ""))
        else:
            cursor.is_checked = True
            cursor.leader_epoch = original.leader_epoch if original else NO_EPOCH

    def _mismatch(
        self, cursor: _Cursor, original: BatchHeader, copy: BatchHeader
    ) -> ErrorCode | None:
        pair, is_same = cursor.pair, not differ(original, copy)
        if (original.is_empty or copy.is_empty) and not pair.is_compacted:  # as after a transaction
            source = SiteTopic(pair.source, pair.source_uuid, 0, 0, {})
            target = SiteTopic(pair.target, pair.target_uuid, 0, 0, {})
            prefix = Prefix(source, target, pair.partition, cursor.offset)
            if not (found := compare(self._copier.source, self._copier.target, [prefix])):
                return ErrorCode.BUSY
            is_same = all(found.values())
        return None if is_same else ErrorCode.LOG_DIVERGED

    def _on_error(self, cursor: _Cursor, info: ErrorInfo) -> None:
        pair, error = cursor.pair, error_from(info)
        problem = str(error)
        if info.code in DIVERGED:
            problem = (
                f"the target has records below offset {cursor.offset} that the source does not "
                f"have (they may exist nowhere else: read what you need, then delete topic "
                f"{pair.target!r} on the target)"
            )
        is_passing = error.refresh_metadata or info.code in {
            ErrorCode.BUSY,
            ErrorCode.OFFSET_NOT_AVAILABLE,
        }
        if not is_passing:
            text = f"{pair.source}-{pair.partition} is not being copied: {problem}"
            self._copier.problems.report((pair.source, pair.partition), text)
        cursor.offset, cursor.resume, cursor.is_checked = UNKNOWN, UNKNOWN, False
        cursor.due_ms = monotonic_ms() + (RETRY_MS if is_passing else RECHECK_MS)


def _spread(wanted: dict[tuple[int, int], list[_Pair]]) -> dict[tuple[int, int, int], list[_Pair]]:
    """Divide each broker pair's partitions into shares, which a new topic does not rearrange."""
    shares: dict[tuple[int, int, int], list[_Pair]] = defaultdict(list)
    for (here, there), partitions in wanted.items():
        count = ceil(MIN_LANES / len(wanted))
        for one in partitions:
            # Companions wait for other partitions, so they cannot share a lane with them.
            share = -1 if one.after else (sum(one.source_uuid) + one.partition) % count
            shares[here, there, share].append(one)
    return shares
