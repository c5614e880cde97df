"""Fetch, ListOffsets and OffsetForLeaderEpoch.

- A leader epoch is the partition's Raft term. A request that names another one than the leader's is
  refused, so that the client refreshes its metadata or waits for this broker (KIP-320).
- A fetch session (KIP-227) belongs to its connection and is served by a native session. A partition
  leaves that when a response names it, so the next request adds it again. A client that waits for
  more than one byte gets no session.
- From version 13 on, a fetch names topics by id (KIP-516). The id goes into the native request, so
  a fetch never gets the records of a later topic with the same name. In version 12,
  @platformatic/kafka 1.35 sends the id's text in place of the name, which is read as the id too.
- `read_committed` gets the committed view, so the list of aborted transactions is always empty.
- Kafka's format cannot mark offsets as lost to damage, so they are sent as if they were compacted.
- No response has nothing but empty batches, because KafkaJS would not move past it. A gap at the
  end of a log is sent with a control record at its last offset.
- A failed row has the offset -1, and its records are empty. librdkafka cannot read null records.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from uuid import UUID

from msgspec.structs import replace

from ringlog.broker.handlers.fetching.fetch import MAX_PARTITIONS
from ringlog.broker.kafka.calls import Call, Handlers
from ringlog.broker.kafka.errors import PARTITION_CODES, Code, Codes, code_of
from ringlog.broker.kafka.messages import core as kafka
from ringlog.client.errors import BrokerError, ErrorCode
from ringlog.client.protocol import messages as native
from ringlog.registry.access import Operation
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.gaps import with_end_marker, without_lost_flags
from ringlog.storage.types import Buffer, LeaderEpoch

FETCH_CODES: Codes = {
    **PARTITION_CODES,
    # The Java consumer throws on a timeout code in a fetch response.
    ErrorCode.REQUEST_TIMED_OUT: Code.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.STORAGE_FAILED: Code.NOT_LEADER_OR_FOLLOWER,
}

_BY_ID_CODES: Codes = {
    **FETCH_CODES,
    ErrorCode.UNKNOWN_TOPIC: Code.UNKNOWN_TOPIC_ID,
    ErrorCode.STALE_TOPIC: Code.INCONSISTENT_TOPIC_ID,
}
"""The codes of a fetch by id, whose topic can be deleted or recreated after its name was found."""

_NOT_READY_CODES: Codes = {
    **FETCH_CODES,
    ErrorCode.OFFSET_NOT_AVAILABLE: Code.OFFSET_NOT_AVAILABLE,
}
"""The codes of ListOffsets from version 5 on (KIP-207)."""

_EARLIEST_LOCAL = -4
_ALIASES = {_EARLIEST_LOCAL: native.EARLIEST}
"""The result for the earliest offset also has the earliest local one (KIP-405)."""

READ_UNCOMMITTED = 0

_SESSION = "fetch session"
FIRST_VERSION_BY_ID = 13
_ID_TEXT = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

_Topic = str | bytes
"""A topic as a fetch names it: by its name, or by its id."""
_Key = tuple[_Topic, int]


def _check(call: Call, refused: set[str], topic: str, partition: int, epoch: int) -> int:
    """Return the error code for a refused topic or a leader epoch that is not current, or 0."""
    if topic in refused:
        return Code.TOPIC_AUTHORIZATION_FAILED
    if epoch < 0:
        return Code.NONE
    try:
        current = call.gateway.core.partitions.find(topic, b"", partition).leader_epoch
    except BrokerError as error:
        return code_of(error, FETCH_CODES)
    if epoch == current:
        return Code.NONE
    return Code.FENCED_LEADER_EPOCH if epoch < current else Code.UNKNOWN_LEADER_EPOCH


def _is_by_id(call: Call) -> bool:
    return call.header.version >= FIRST_VERSION_BY_ID


def _topic_of(row: kafka.FetchTopic | kafka.ForgottenTopic, *, by_id: bool) -> _Topic:
    return row.topic_id if by_id else row.topic


def _id_of(call: Call, topic: _Topic) -> bytes:
    """Return the id by which a fetch names a topic, or no bytes if it gives a name."""
    if isinstance(topic, bytes):
        return topic
    if _ID_TEXT.fullmatch(topic) and topic not in call.gateway.context.registry.view().topics:
        found = call.topic_by_uuid(UUID(topic).bytes)
        return b"" if found is None else found.topic_uuid
    return b""


def _name_of(call: Call, topic: _Topic) -> str | None:
    """Return None for an unknown id, and for the id of a topic that the user may not see."""
    topic_uuid = _id_of(call, topic)
    if isinstance(topic, str) and not topic_uuid:
        return topic
    found = call.topic_by_uuid(topic_uuid)
    return None if found is None else found.name


def _targets(
    call: Call, rows: Sequence[tuple[_Topic, kafka.FetchPartition]]
) -> list[native.FetchPartition | int]:
    """Return for each row of a fetch what to read, or else its error code."""
    ids = {topic: _id_of(call, topic) for topic in {topic for topic, _ in rows}}
    names = {topic: _name_of(call, topic) for topic in ids}
    refused = call.refused_topics(Operation.READ, (n for n in names.values() if n is not None))
    targets: list[native.FetchPartition | int] = []
    for topic, row in rows:
        if (name := names[topic]) is None:
            # Without the registry, this broker cannot know that the topic does not exist.
            is_sure = call.gateway.context.registry.membership().connected
            targets.append(Code.UNKNOWN_TOPIC_ID if is_sure else Code.NOT_LEADER_OR_FOLLOWER)
        elif code := _check(call, refused, name, row.partition, row.current_leader_epoch):
            targets.append(code)
        else:
            targets.append(
                native.FetchPartition(
                    name, ids[topic], row.partition, row.fetch_offset, row.partition_max_bytes
                )
            )
    return targets


def _topic_response(topic: _Topic, rows: list[kafka.PartitionData]) -> kafka.FetchableTopicResponse:
    if isinstance(topic, str):
        return kafka.FetchableTopicResponse(topic=topic, partitions=rows)
    return kafka.FetchableTopicResponse(topic_id=topic, partitions=rows)


class _Session:
    """The partitions of a client's fetch session."""

    def __init__(self, session_id: int, *, by_id: bool) -> None:
        self.id = session_id
        self.by_id = by_id
        """Whether the first request named topics by id. All later requests must do the same."""
        self.epoch = 0
        """The epoch that the next request must have."""
        self.rows: dict[_Key, kafka.FetchPartition] = {}
        self.due: dict[_Key, None] = {}
        """The partitions that the native session lacks, in the order in which to read them."""

    def key_of(self, target: native.FetchPartition) -> _Key:
        """Return a partition of the native session as the client names it."""
        if self.by_id:
            return target.topic_uuid, target.partition
        if target.topic_uuid:
            return str(UUID(bytes=target.topic_uuid)), target.partition
        return target.topic, target.partition

    def apply(self, request: kafka.FetchRequest) -> list[_Key]:
        """Apply a request's changes, and return the partitions that are new."""
        listed = {
            (_topic_of(one, by_id=self.by_id), row.partition): row
            for one in request.topics
            for row in one.partitions
        }
        new = [key for key in listed if key not in self.rows]
        self.rows.update(listed)
        self.due.update(dict.fromkeys(listed))
        for one in request.forgotten_topics_data:
            topic = _topic_of(one, by_id=self.by_id)
            for number in one.partitions:
                self.rows.pop((topic, number), None)
                self.due.pop((topic, number), None)
        return [key for key in new if key in self.rows]


async def fetch(request: kafka.FetchRequest, call: Call) -> kafka.FetchResponse:
    """Read the partitions, waiting for records unless a row has an error."""
    session: _Session | None = call.client.state.pop(_SESSION, None)
    if request.session_epoch > 0:
        if session is None or session.id != request.session_id:
            return kafka.FetchResponse(error_code=Code.FETCH_SESSION_ID_NOT_FOUND)
        if session.epoch != request.session_epoch:
            return kafka.FetchResponse(error_code=Code.INVALID_FETCH_SESSION_EPOCH)
        if session.by_id != _is_by_id(call):
            return kafka.FetchResponse(error_code=Code.FETCH_SESSION_TOPIC_ID_ERROR)
        response = await _fetch_changes(request, call, session)
        return response or kafka.FetchResponse(error_code=Code.FETCH_SESSION_ID_NOT_FOUND)
    if request.session_epoch == 0 and request.topics and request.min_bytes <= 1:
        session = _Session(call.gateway.context.rng.randrange(1, 2**31), by_id=_is_by_id(call))
        if (response := await _fetch_changes(request, call, session)) is not None:
            return response
    return await _fetch_all(request, call)


async def _fetch_changes(
    request: kafka.FetchRequest, call: Call, session: _Session
) -> kafka.FetchResponse | None:
    """Answer with the new and the changed partitions. Return None if the session has ended."""
    new, targets = session.apply(request), []
    answers: dict[_Key, kafka.PartitionData] = {}
    due = [(topic, session.rows[topic, number]) for topic, number in session.due]
    for (topic, number), checked in zip(session.due, _targets(call, due), strict=True):
        if isinstance(checked, int):
            answers[topic, number] = _no_records(number, checked)
        else:
            targets.append(checked)
    body = _native_request(request, targets, 0 if answers else request.max_wait_ms)
    body.session_id, body.session_epoch = session.id, session.epoch
    try:
        response = await (reply := call.native(body, native.FetchResponse))
    except BrokerError:
        return None
    if response.session_id != session.id:
        return None
    named = list(response.partitions)
    found = await _past_gaps(call, request, named, response.results, reply.frames)
    for target, data in zip(named, found, strict=True):
        key = session.key_of(target)
        # A row that failed its check was not added again, so these may be records of an old offset.
        if key in session.rows:  # it may have been forgotten
            answers.setdefault(key, data)
    # A partition that got records goes last, so that a size limit starves none.
    session.due = dict.fromkeys(sorted(answers, key=lambda key: bool(answers[key].records)))
    session.epoch += 1
    known = call.gateway.context.registry.view().topics
    failed = [_name_of(call, topic) for (topic, _), data in answers.items() if data.error_code]
    if len(failed) <= MAX_PARTITIONS and all(name in known for name in failed):
        call.client.state[_SESSION] = session  # otherwise made-up rows could pile up
    answers |= {key: _offsets_only(call, *key) for key in new if key not in answers}
    return kafka.FetchResponse(
        throttle_time_ms=call.throttle_time_ms("out"),
        session_id=session.id,
        responses=[
            _topic_response(topic, [answers[key] for key in keys])
            for topic, keys in groupby(answers, lambda key: key[0])
        ],
    )


def _offsets_only(call: Call, topic: _Topic, number: int) -> kafka.PartitionData:
    try:
        partition = call.gateway.core.partitions.find(_name_of(call, topic) or "", b"", number)
    except BrokerError:
        return _no_records(number, Code.NONE)  # the next response has the error
    ends = partition.high_watermark, partition.stable_end, partition.first_offset
    return kafka.PartitionData(number, Code.NONE, *ends, (), -1, b"")


async def _fetch_all(request: kafka.FetchRequest, call: Call) -> kafka.FetchResponse:
    by_id = _is_by_id(call)
    topics = [(_topic_of(one, by_id=by_id), one.partitions) for one in request.topics]
    rows = [(topic, row) for topic, partitions in topics for row in partitions]
    checked = _targets(call, rows)
    codes = [one if isinstance(one, int) else Code.NONE for one in checked]
    valid = {index: one for index, one in enumerate(checked) if not isinstance(one, int)}
    chosen = list(valid)
    if len(chosen) > MAX_PARTITIONS:
        # Successive requests read different parts. The other rows are answered without records.
        start = call.client.state.get("next fetch row", 0) % len(chosen)
        call.client.state["next fetch row"] = start + MAX_PARTITIONS
        chosen = (chosen[start:] + chosen[:start])[:MAX_PARTITIONS]
    found: dict[int, kafka.PartitionData] = {}
    if chosen:
        targets = [valid[index] for index in chosen]
        wait_ms = 0 if any(codes) else request.max_wait_ms
        read = await _read(call, request, targets, wait_ms)
        found = dict(zip(chosen, await _past_gaps(call, request, targets, *read), strict=True))
    answers = (
        found.get(index) or _no_records(row.partition, codes[index])
        for index, (_, row) in enumerate(rows)
    )
    return kafka.FetchResponse(
        throttle_time_ms=call.throttle_time_ms("out"),
        responses=[
            _topic_response(topic, [next(answers) for _ in partitions])
            for topic, partitions in topics
        ],
    )


def _native_request(
    request: kafka.FetchRequest, targets: list[native.FetchPartition], wait_ms: int
) -> native.FetchRequest:
    return native.FetchRequest(
        *(wait_ms, request.min_bytes, request.max_bytes, targets),
        reads_gaps=True,
        uncommitted=request.isolation_level == READ_UNCOMMITTED,
    )


async def _read(
    call: Call, request: kafka.FetchRequest, targets: list[native.FetchPartition], wait_ms: int
) -> tuple[list[native.FetchResult], Sequence[Buffer]]:
    reply = call.native(_native_request(request, targets, wait_ms), native.FetchResponse)
    try:
        return (await reply).results, reply.frames
    except BrokerError as error:
        return [native.FetchResult(-1, -1, -1, error.info())] * len(targets), ()


async def _past_gaps(
    call: Call,
    request: kafka.FetchRequest,
    targets: list[native.FetchPartition],
    results: list[native.FetchResult],
    frames: Sequence[Buffer],
) -> list[kafka.PartitionData]:
    """Convert what was read. If that is nothing but empty batches, read again after them."""
    while True:
        pairs = list(zip(targets, results, strict=True))
        if all(header.is_empty for frame in frames for _, header in iter_batches(frame)):
            later = [_after_gap(target, result, frames) for target, result in pairs]
            if later != targets:
                await call.next_turn()
                targets, (results, frames) = later, await _read(call, request, later, 0)
                continue
        return [_fetched(call, target, result, frames) for target, result in pairs]


def _after_gap(
    target: native.FetchPartition, result: native.FetchResult, frames: Sequence[Buffer]
) -> native.FetchPartition:
    """Move a target past the empty batches that it has read, unless the log ends with them."""
    if result.frame < 0:
        return target
    end = max(header.next_offset for _, header in iter_batches(frames[result.frame]))
    return replace(target, offset=end) if end < result.high_watermark else target


def _no_records(partition: int, code: int) -> kafka.PartitionData:
    return kafka.PartitionData(partition, code, -1, aborted_transactions=(), records=b"")


def _fetched(
    call: Call, target: native.FetchPartition, result: native.FetchResult, frames: Sequence[Buffer]
) -> kafka.PartitionData:
    partition = target.partition
    if result.error is not None:
        codes = _BY_ID_CODES if target.topic_uuid else FETCH_CODES
        return _no_records(partition, code_of(result.error, codes))
    end, records = result.high_watermark, frames[result.frame] if result.frame >= 0 else b""
    if records and call.gateway.core.site.is_handing_over(target.topic):
        return _no_records(partition, Code.NOT_LEADER_OR_FOLLOWER)
    ends, may_have_gaps = (end, end), True
    with suppress(BrokerError):  # the partition may have changed its leader since the read
        found = call.gateway.core.partitions.find(target.topic, target.topic_uuid, partition)
        may_have_gaps = found.log.has_gaps or target.offset < found.log.log_start
        if found.log.markers is not None:
            ends = max(end, found.high_watermark), min(end, found.stable_end)
    if records and may_have_gaps:
        records = with_end_marker(without_lost_flags(records), end)
    return kafka.PartitionData(partition, Code.NONE, *ends, result.log_start, (), -1, records)


async def list_offsets(request: kafka.ListOffsetsRequest, call: Call) -> kafka.ListOffsetsResponse:
    """Look up the earliest offset, the latest offset or the offset of a timestamp."""
    rows = [(topic.name, row) for topic in request.topics for row in topic.partitions]
    refused = call.refused_topics(Operation.DESCRIBE, (topic.name for topic in request.topics))
    codes = [
        _check(call, refused, name, row.partition_index, row.current_leader_epoch)
        for name, row in rows
    ]
    targets = [
        native.ListOffsetsPartition(
            name, b"", row.partition_index, _ALIASES.get(row.timestamp, row.timestamp)
        )
        for (name, row), code in zip(rows, codes, strict=True)
        if not code
    ]
    if call.header.version == 0:
        results = iter(await _look_up_or_end(call, request, targets))
    else:
        results = iter(await _look_up(call, request, targets))
    table = _NOT_READY_CODES if call.header.version >= 5 else FETCH_CODES
    epoch_codes = iter(codes)

    def answer(row: kafka.ListOffsetsPartition) -> kafka.ListOffsetsPartitionResponse:
        if code := next(epoch_codes):
            return kafka.ListOffsetsPartitionResponse(row.partition_index, code)
        found = next(results)
        offset = found.local_start if row.timestamp == _EARLIEST_LOCAL else found.offset
        return kafka.ListOffsetsPartitionResponse(
            partition_index=row.partition_index,
            error_code=code_of(found.error, table),
            # In version 0, Kafka adds the starts of earlier segments if the client allows more.
            old_style_offsets=[offset] if offset >= 0 and row.max_num_offsets > 0 else [],
            timestamp=found.timestamp_ms,
            offset=offset,
            leader_epoch=found.leader_epoch,
        )

    return kafka.ListOffsetsResponse(
        topics=[
            kafka.ListOffsetsTopicResponse(topic.name, list(map(answer, topic.partitions)))
            for topic in request.topics
        ]
    )


async def _look_up(
    call: Call, request: kafka.ListOffsetsRequest, targets: list[native.ListOffsetsPartition]
) -> list[native.ListOffsetsResult]:
    body = native.ListOffsetsRequest(targets, request.isolation_level == READ_UNCOMMITTED)
    try:
        return (await call.native(body, native.ListOffsetsResponse)).results
    except BrokerError as error:
        return [native.ListOffsetsResult(-1, -1, error.info())] * len(targets)


async def _look_up_or_end(
    call: Call, request: kafka.ListOffsetsRequest, targets: list[native.ListOffsetsPartition]
) -> list[native.ListOffsetsResult]:
    """Answer a time after the last record with the end of the log, as version 0 requires.

    The ends are read first. An end that was read later could lie beyond a new record of that time.
    """
    latest = [replace(target, timestamp_ms=native.LATEST) for target in targets]
    ends = await _look_up(call, request, latest)
    if latest == targets:
        return ends
    results = await _look_up(call, request, targets)
    return [
        end if found.error is None and found.offset < 0 else found
        for found, end in zip(results, ends, strict=True)
    ]


async def offset_for_leader_epoch(
    request: kafka.OffsetForLeaderEpochRequest, call: Call
) -> kafka.OffsetForLeaderEpochResponse:
    """Return where each leader epoch ends, so that a consumer can detect truncation."""
    refused = call.refused_topics(Operation.DESCRIBE, (topic.topic for topic in request.topics))
    return kafka.OffsetForLeaderEpochResponse(
        topics=[
            kafka.OffsetForLeaderTopicResult(
                topic.topic,
                [_end_of_epoch(call, refused, topic.topic, row) for row in topic.partitions],
            )
            for topic in request.topics
        ]
    )


def _end_of_epoch(
    call: Call, refused: set[str], topic: str, row: kafka.OffsetForLeaderPartition
) -> kafka.EpochEndOffset:
    code = _check(call, refused, topic, row.partition, row.current_leader_epoch)
    if code or row.leader_epoch < 0:
        return kafka.EpochEndOffset(code, row.partition)
    try:
        partition = call.gateway.core.partitions.find(topic, b"", row.partition)
    except BrokerError as error:
        return kafka.EpochEndOffset(code_of(error, FETCH_CODES), row.partition)
    if not partition.is_ready:
        return kafka.EpochEndOffset(Code.NOT_LEADER_OR_FOLLOWER, row.partition)
    log, asked = partition.log, LeaderEpoch(row.leader_epoch)
    end = log.raft_log.end_of_epoch(asked)
    epoch = max((one for one, _ in log.raft_log.epoch_starts() if one <= asked), default=asked)
    return kafka.EpochEndOffset(
        Code.NONE, row.partition, epoch, log.end.offset if end is None else end
    )


HANDLERS: Handlers = {
    kafka.FetchRequest: fetch,
    kafka.ListOffsetsRequest: list_offsets,
    kafka.OffsetForLeaderEpochRequest: offset_for_leader_epoch,
}
