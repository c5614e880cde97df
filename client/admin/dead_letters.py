"""Admin operations that list, count, redrive and purge dead letters.

The acks of the group `<group id>.redrive` are the only record of which dead letters have been
redriven. A redrive does not remove dead letters; only a purge does.

An empty result is returned only for a group that reads the topic. For any other group it would
falsely suggest that all is well, so an error is raised instead.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence

from msgspec import structs

from ringlog.client.admin.dead_letter_topic import (
    Brought,
    Ends,
    Faults,
    LetterBox,
    ask_ends,
    box_of,
    boxes_of,
    ends_of,
    read_pieces,
)
from ringlog.client.admin.groups import GroupAdminCalls
from ringlog.client.admin.redrive import Counts, Limits, Redrive
from ringlog.client.admin.redrive_member import Kept, RedriveMember
from ringlog.client.errors import InvalidArgument, UnknownGroup, UnknownTopic
from ringlog.client.group_info import DeadLetter, GroupInfo, RedriveResult
from ringlog.client.network.operations import Ask, Steps, ask
from ringlog.client.network.requests import ANY_BROKER, AtLeader
from ringlog.client.protocol.groups import FetchCommittedRequest, FetchCommittedResponse
from ringlog.client.protocol.messages import (
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DescribeTopicRequest,
    DescribeTopicResponse,
    MetadataRequest,
    MetadataResponse,
    TopicMetadata,
)
from ringlog.client.runtime.arguments import topic_name
from ringlog.client.runtime.config import check_functions, check_number, check_text

log = logging.getLogger("ringlog.client")

MOST_LETTERS = 1_000_000
USUAL_LETTERS = 500


class DeadLetterCalls(GroupAdminCalls):
    """The dead-letter operations of `client.admin.operations.AdminCalls`."""

    _clock: Callable[[], int]
    _wall_ms: Callable[[], int]
    _make_id: Callable[[], bytes]

    def list_dead_letters(
        self, topic: str, group_id: str, max_records: int | None = None, *, pending: bool = False
    ) -> Steps[list[DeadLetter]]:
        """Implement `Admin.list_dead_letters`."""
        most = USUAL_LETTERS if max_records is None else max_records
        check_number("max_records", most, 1, MOST_LETTERS)
        letters: list[DeadLetter] = []
        boxes = yield from self._letter_boxes(topic, group_id)
        for box in boxes:
            letters += yield from self._letters_in(box, most, pending=pending)
        if max_records is None and len(letters) >= most:
            count = yield from self._count(boxes, pending=pending)
            if count > most:
                text = (
                    "listing only the oldest %d of %d dead letters of %s; pass max_records for more"
                )
                log.warning(text, most, count, topic)
        return sorted(letters, key=lambda letter: letter.parked_ms)[:most]

    def count_dead_letters(self, topic: str, group_id: str, *, pending: bool = False) -> Steps[int]:
        """Implement `Admin.count_dead_letters`."""
        boxes = yield from self._letter_boxes(topic, group_id)
        return (yield from self._count(boxes, pending=pending))

    def purge_dead_letters(self, topic: str, group_id: str) -> Steps[int]:
        """Implement `Admin.purge_dead_letters`."""
        count = 0
        for box in (yield from self._letter_boxes(topic, group_id, "purge")):
            count += yield from self._purge(box)
        return count

    def redrive(
        self,
        topic: str,
        group_id: str,
        *,
        match: Callable[[DeadLetter], object] | None = None,
        rate: float | None = None,
        dry_run: bool = False,
        on_progress: Callable[[int, int], object] | None = None,
    ) -> Steps[RedriveResult]:
        """Implement `Admin.redrive`."""
        _refuse_text(match)
        check_functions(match=match, on_progress=on_progress)
        if rate is not None and (isinstance(rate, bool) or not 1e-9 < rate < 1e9):
            raise InvalidArgument(
                f"rate is {rate!r}", hint="pass a number of records per second between 1e-9 and 1e9"
            )
        boxes = yield from self._letter_boxes(topic, group_id, "redrive")
        if not boxes:
            return RedriveResult(0, 0, 0, 0)
        found = yield from self._described(topic)  # raises if the source topic was deleted
        largest = int(found.config["max.message.bytes"])
        limits = Limits(match, rate, len(found.partitions), largest)
        ends: dict[LetterBox, Ends] = {}
        unread: Faults = {}
        for box in boxes:
            numbers = range(box.partitions)
            ends[box], away = yield from ask_ends(
                box.name, box.topic_uuid, numbers, self._timeout_ms
            )
            unread |= away
        total = sum(end - start for rows in ends.values() for start, end in rows.values())
        counts = Counts(total, on_progress)
        counts.faults |= unread
        for box, rows in ends.items():
            if not rows:
                continue
            # A real run needs this request too: it makes the coordinator rewind the redrive group's
            # offsets if the dead-letter topic has lost records.
            brought = yield from self._brought(box)
            if dry_run:
                kept = [Kept(brought[number], 0) for number in range(box.partitions)]
                yield from self._redrive(box, None, limits, counts).run(rows, kept, {})
            else:
                # Probe the target partitions in parallel before joining the group. Otherwise each
                # unavailable partition would block long enough for the session to expire.
                due = [n for n in rows if n < limits.partitions and brought[n].left_of(*rows[n])]
                _, away = yield from ask_ends(topic, b"", due, self._timeout_ms)
                yield from self._bring_back(box, rows, away, limits, counts)
        counts.raise_faults(topic, dry_run=dry_run)
        return counts.result()

    # -- operations on one dead-letter topic ------------------------------------------------

    def _letters_in(
        self, box: LetterBox, max_records: int, *, pending: bool
    ) -> Steps[list[DeadLetter]]:
        """Return up to `max_records` dead letters, oldest first across all partitions."""
        brought = yield from self._brought(box)
        ends = yield from ends_of(box, self._timeout_ms)
        if pending:
            ends = [(max(start, brought[n].committed), end) for n, (start, end) in enumerate(ends)]
        places = {number: start for number, (start, end) in enumerate(ends) if start < end}
        waiting: dict[int, deque[DeadLetter]] = {}
        letters: list[DeadLetter] = []
        while len(letters) < max_records:
            empty = {number: at for number, at in places.items() if not waiting.get(number)}
            if empty:
                pieces = yield from read_pieces(box, empty, self._timeout_ms)
                for number, piece in pieces.items():
                    end = ends[number][1]
                    waiting[number] = deque(
                        letter
                        for record in piece.records
                        if record.offset < end and (letter := DeadLetter.of(record)) is not None
                    )
                    places[number] = piece.end
                    if piece.end >= end:
                        del places[number]
                continue
            ready = [row for row in waiting.values() if row]
            if not ready:
                break
            oldest = min(ready, key=lambda row: (row[0].parked_ms, row[0].partition))
            letter = oldest.popleft()
            number, offset = letter.record.partition, letter.record.offset
            is_back = offset in brought[number]
            if not (pending and is_back):
                letters.append(structs.replace(letter, redriven=is_back))
        return letters

    def _purge(self, box: LetterBox) -> Steps[int]:
        """Delete the dead letters that exist now, and return their number."""
        ends = yield from ends_of(box, self._timeout_ms)
        # Delete only up to the end offsets just read, so that newer dead letters are kept.
        wanted = {number: end for number, (start, end) in enumerate(ends) if start < end}
        answers = yield Ask(
            [
                (
                    AtLeader(box.name, number),
                    DeleteRecordsRequest(box.name, box.topic_uuid, number, end, self._timeout_ms),
                )
                for number, end in wanted.items()
            ],
            self._timeout_ms,
        )
        for answer in answers:
            answer.expect(DeleteRecordsResponse)
        return sum(end - ends[number][0] for number, end in wanted.items())

    def _bring_back(
        self, box: LetterBox, ends: Ends, away: Faults, limits: Limits, counts: Counts
    ) -> Steps[None]:
        """Join the redrive group, redrive one dead-letter topic and leave the group.

        If a batch is in doubt, the member does not leave. Its session then expires, which makes the
        coordinator remember where that batch ended, so the next run can send the same batch.
        """
        member = RedriveMember(
            box, self._make_id().hex(), timeout_ms=self._timeout_ms, clock=self._clock
        )
        run = self._redrive(box, member, limits, counts)
        kept = None
        try:
            kept = yield from member.join({number: start for number, (start, _) in ends.items()})
            yield from run.run(ends, kept, away)
        except GeneratorExit:
            raise
        except BaseException:
            if kept is not None:
                log.warning(
                    "the redrive of %s ended early after %d records; the next run "
                    "resumes from there",
                    box.topic,
                    counts.redriven,
                )
            if not run.unsure:
                yield from member.leave()
            raise
        if not run.unsure:
            yield from member.leave()

    def _redrive(
        self, box: LetterBox, member: RedriveMember | None, limits: Limits, counts: Counts
    ) -> Redrive:
        return Redrive(
            box,
            member,
            limits,
            counts,
            timeout_ms=self._timeout_ms,
            clock=self._clock,
            wall_ms=self._wall_ms,
        )

    # -- helpers ----------------------------------------------------------------------------

    def _count(self, boxes: Sequence[LetterBox], *, pending: bool) -> Steps[int]:
        """Count dead letters from their offsets, without fetching them."""
        count = 0
        for box in boxes:
            brought = (yield from self._brought(box)) if pending else {}
            for number, (start, end) in enumerate((yield from ends_of(box, self._timeout_ms))):
                count += brought.get(number, Brought()).left_of(start, end)
        return count

    def _letter_boxes(
        self, topic: str, group_id: str, command: str = "show"
    ) -> Steps[list[LetterBox]]:
        """Return the dead-letter topics of `topic` and `group_id`.

        An empty list means that the group reads the topic and has no dead-letter topic for it.
        `command` is the equivalent `ringlog dlq` subcommand, for use in hints.

        Raises:
            UnknownTopic, UnknownGroup: The topic or group does not exist and left no dead-letter
                topic.
            InvalidArgument: The group has never read the topic.
        """
        topic_name(topic)
        check_text("group_id", group_id)
        answer = yield from ask(ANY_BROKER, MetadataRequest(None), timeout_ms=self._timeout_ms)
        topics = answer.expect(MetadataResponse).topics
        boxes = yield from boxes_of(topics, topic, group_id, self._timeout_ms)
        if not boxes:
            try:
                yield from self._described(topic)
            except UnknownTopic as error:
                raise (yield from self._mistaken(error, group_id, first="topic")) from None
        try:
            group = yield from self.describe_group(group_id)
        except UnknownGroup:
            if boxes:
                return boxes
            yield from self._refuse_box(topics, topic, command)
            raise
        read = sorted({row.topic for row in group.partitions})
        if not boxes and topic not in read:
            yield from self._refuse_box(topics, topic, command)
            raise InvalidArgument(
                f"group {group_id!r} has never read {topic!r} (its topics: "
                f"{', '.join(read) or 'none'})",
                # The topic is only a guess, so suggest a read-only command.
                hint=f"ringlog dlq show {read[0]} {group_id}"
                if len(read) == 1
                else "ringlog dlq list shows the topics and groups that have dead letters",
            )
        _tell_of_parking(topic, group)
        return boxes

    def _refuse_box(self, topics: Sequence[TopicMetadata], name: str, command: str) -> Steps[None]:
        """Raise InvalidArgument if `name` is a dead-letter topic instead of a source topic."""
        for row in topics:
            if row.name == name and row.dead_letter_of:
                box = yield from box_of(row, topics, self._timeout_ms)
                raise InvalidArgument(
                    f"{name!r} is the dead-letter topic of group {box.group_id!r}",
                    hint="name the topic in which the records failed: "
                    f"ringlog dlq {command} {box.topic or 'TOPIC'} {box.group_id}",
                )

    def _described(self, topic: str) -> Steps[DescribeTopicResponse]:
        """Describe a topic without auto-creating it. Raise UnknownTopic if it does not exist."""
        body = DescribeTopicRequest(topic)
        answer = yield from ask(ANY_BROKER, body, timeout_ms=self._timeout_ms)
        return answer.expect(DescribeTopicResponse)

    def _brought(self, box: LetterBox) -> Steps[dict[int, Brought]]:
        """Return the redriven offsets of each partition of a dead-letter topic."""
        body = FetchCommittedRequest(box.redrive_group, [box.name], with_settled=True)
        answer = yield from self._ask_coordinator(box.redrive_group, body)
        found = dict.fromkeys(range(box.partitions), Brought())
        for row in answer.expect(FetchCommittedResponse).partitions:
            if row.topic_uuid == box.topic_uuid:
                found[row.partition] = Brought(max(0, row.offset), row.settled)
        return found


def _tell_of_parking(topic: str, group: GroupInfo) -> None:
    """Log a warning if failed records have not reached the dead-letter topic yet."""
    count = sum(row.parking for row in group.partitions if row.topic == topic)
    if count:
        log.warning(
            "records of %s that failed in group %s are still being dead-lettered (%d) "
            "and are not included yet; retry, or run ringlog group describe %s",
            topic,
            group.group_id,
            count,
            group.group_id,
        )


def _refuse_text(match: object) -> None:
    """Reject a string as `match`, a likely mistake because the CLI's `--match` takes one."""
    if isinstance(match, str):
        raise InvalidArgument(
            f"match is {match!r}, not a function",
            hint=f"pass a function that takes a DeadLetter: match=lambda letter: {match!r} "
            "in letter.reason",
        )
