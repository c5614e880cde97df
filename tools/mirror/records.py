"""Copies record batches from the leaders of one site to those of another, without decoding them.

A *lane* is a thread that alternates between one fetch and one append. Its partitions have the same
leaders on both sides, so a broker that is slow or down delays only its own partitions.

A lane keeps no progress of its own. Each append returns the target's committed log end, and the
next fetch starts there. Before a lane continues a log that it has not written itself, it checks
that the last batch is the same on both sides.
"""

import threading
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple, Self

from ringlog.client.errors import ErrorCode, ErrorInfo, RinglogError, error_from
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.requests import AtBroker
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import FetchPartition, FetchRequest, FetchResponse
from ringlog.client.protocol.mirror import (
    UNKNOWN,
    MirrorAppendRequest,
    MirrorAppendResponse,
    MirrorPartition,
    SiteTopic,
)
from ringlog.storage.records.batch import BatchHeader, iter_batches
from ringlog.storage.types import Buffer
from ringlog.tools.mirror.comparison import DIVERGED, batch_request, differ, header_in
from ringlog.tools.mirror.sites import Problems, SiteClient, Survey, log

BUFFER_BYTES = 24 << 20
"""The fetch size of all lanes together. A response can exceed its share by one batch."""
MAX_FETCH_BYTES = 4 << 20
LANE_PARTITIONS = 500
MIN_LANES = 4
"""The least number of lanes to spread partitions over, so that fetches and appends overlap."""

WAIT_MS = 250
"""The long-poll time of a fetch, and the interval at which idle partitions report their lag."""
RETRY_MS = 250
RECHECK_MS = 5_000


class Route(NamedTuple):
    """A source topic and its copy."""

    source: SiteTopic
    target: SiteTopic
    origin: str
    starts: tuple[int, ...] = ()
    """For each partition, the offset below which records are left out. Empty to copy all."""


class _Pair(NamedTuple):
    """One partition to copy. Hashable, unlike `Route`."""

    source: str
    source_uuid: bytes
    target: str
    target_uuid: bytes
    partition: int
    origin: str
    start: int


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


class _Fetched(NamedTuple):
    cursor: _Cursor
    source_end: int = UNKNOWN
    data: Buffer = b""


class Copier:
    """Runs the lanes between two sites for the duration of a `with` block."""

    def __init__(self, source: SiteClient, target: SiteClient, problems: Problems) -> None:
        self.source, self.target, self.problems = source, target, problems
        self.fetch_bytes = MAX_FETCH_BYTES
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
        for one, copy, origin, starts in routes:
            names = (one.name, one.topic_uuid, copy.name, copy.topic_uuid)
            for number in range(min(one.partitions, copy.partitions)):
                here = source.leaders.get((one.name, number))
                there = target.leaders.get((copy.name, number))
                if here is not None and there is not None:
                    start = starts[number] if starts else 0
                    wanted[here, there].append(_Pair(*names, number, origin, start))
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
                problems.report_if_lasting(self._subject, error)
                self.stopped.wait(RETRY_MS / 1000)
        problems.report_if_lasting(self._subject, None)

    def _copy_once(self) -> None:
        now_ms = monotonic_ms()
        due = [one for one in self._cursors.values() if one.due_ms <= now_ms]
        if not due:
            self.stopped.wait(RETRY_MS / 1000)
            return
        self._append([_Fetched(one) for one in due if one.offset == UNKNOWN])
        self._check([one for one in due if one.offset != UNKNOWN and not one.is_checked])
        ready = [one for one in due if one.is_checked]
        if ready and not self.stopped.is_set():
            self._rounds += 1  # rotate, because the first partitions can fill a response
            first = self._rounds % len(ready)
            self._append(self._fetch(ready[first:] + ready[:first]))

    def _fetch(self, cursors: list[_Cursor]) -> list[_Fetched]:
        total_bytes = self._copier.fetch_bytes
        each_bytes = total_bytes // min(len(cursors), 4)
        rows = [
            FetchPartition(
                *(one.pair.source, one.pair.source_uuid, one.pair.partition),
                *(max(one.offset, one.resume), each_bytes, one.leader_epoch),
            )
            for one in cursors
        ]
        request = FetchRequest(WAIT_MS, 1, total_bytes, rows, reads_gaps=True)
        response = self._copier.source.call_once(self._source, request)
        fetched, now_ms = [], monotonic_ms()
        for cursor, row in zip(cursors, response.expect(FetchResponse).results, strict=True):
            if row.error is None:
                data = response.frames[row.frame] if row.frame >= 0 else b""
                if data or cursor.resume > cursor.offset or now_ms >= cursor.reported_ms + WAIT_MS:
                    fetched.append(_Fetched(cursor, row.high_watermark, data))
            elif row.error.code == ErrorCode.OFFSET_OUT_OF_RANGE and row.log_start > cursor.offset:
                cursor.resume, cursor.leader_epoch = row.log_start, NO_EPOCH
            else:
                self._on_error(cursor, row.error)
        return fetched

    def _append(self, fetched: list[_Fetched]) -> None:
        if not fetched:
            return
        rows, frames = [], list[Buffer]()
        for cursor, source_end, data in fetched:
            pair, frame = cursor.pair, len(frames) if data else UNKNOWN
            frames += [data] if data else []
            rows.append(
                MirrorPartition(
                    *(pair.target, pair.target_uuid, pair.partition, pair.origin),
                    *(cursor.offset, cursor.resume, source_end, frame),
                )
            )
        request = MirrorAppendRequest(self._site_epoch, rows)
        response = self._copier.target.call_once(self._target, request, frames)
        for one, row in zip(fetched, response.expect(MirrorAppendResponse).results, strict=True):
            if row.error is None:
                self._advance(one, row.end)
            else:
                self._on_error(one.cursor, row.error)

    def _advance(self, fetched: _Fetched, end: int) -> None:
        cursor, pair = fetched.cursor, fetched.cursor.pair
        if 0 < cursor.offset < cursor.resume <= end:
            text = "%s-%d: the source deleted offsets %d to %d before they were copied"
            log.warning(text, pair.source, pair.partition, cursor.offset, cursor.resume - 1)
        if end != cursor.offset:
            headers = (header for _, header in iter_batches(fetched.data))
            last = next((header for header in headers if header.next_offset == end), None)
            cursor.leader_epoch = NO_EPOCH if last is None else last.leader_epoch
            cursor.is_checked = last is not None
            cursor.offset, cursor.resume = end, pair.start
        if fetched.source_end != UNKNOWN:
            cursor.reported_ms = monotonic_ms()
            self._copier.problems.report((pair.source, pair.partition), None)

    def _check(self, cursors: list[_Cursor]) -> None:
        """Compare the batch before each cursor on both sides, if both still have it."""
        for cursor in cursors:
            pair, offset = cursor.pair, cursor.offset - 1
            cursor.is_checked = offset < 0
            if cursor.is_checked:
                continue
            here = FetchPartition(pair.source, pair.source_uuid, pair.partition, offset, 1)
            there = FetchPartition(pair.target, pair.target_uuid, pair.partition, offset, 1)
            original = _read_header(self._copier.source, self._source, here)
            copy = _read_header(self._copier.target, self._target, there)
            if isinstance(original, ErrorInfo):
                self._on_error(cursor, original)
            elif isinstance(copy, ErrorInfo):
                self._on_error(cursor, copy)
            elif original and copy and differ(original, copy):
                self._on_error(cursor, ErrorInfo(ErrorCode.LOG_DIVERGED, ""))
            else:
                cursor.is_checked = True
                cursor.leader_epoch = original.leader_epoch if original else NO_EPOCH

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
            shares[here, there, (sum(one.source_uuid) + one.partition) % count].append(one)
    return shares


def _read_header(
    site: SiteClient, broker: AtBroker, where: FetchPartition
) -> BatchHeader | ErrorInfo | None:
    return header_in(site.call_once(broker, batch_request(where)), where.offset)
