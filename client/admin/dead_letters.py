"""What `Admin` and `AsyncAdmin` do with dead letters: list, redrive, purge.

Owns those calls, as `client.admin.operations` owns the others. Must not know who waits.

Invariants:
    DC1 What was brought back is told by the ledger of the redrive's own group, and by it alone.
    DC2 Letters are removed by a purge, and by nothing else here.
    DC3 "No letters" is said of a group that reads the topic; of any other it would be a false
        all-clear.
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
    """A base class of `client.admin.operations.AdminCalls`."""

    _clock: Callable[[], int]
    _wall_ms: Callable[[], int]
    _make_id: Callable[[], bytes]

    def list_dead_letters(
        self, topic: str, group_id: str, max_records: int | None = None, *, pending: bool = False
    ) -> Steps[list[DeadLetter]]:
        """See `Admin.list_dead_letters`."""
        most = USUAL_LETTERS if max_records is None else max_records
        check_number("max_records", most, 1, MOST_LETTERS)
        letters: list[DeadLetter] = []
        boxes = yield from self._letter_boxes(topic, group_id)
        for box in boxes:
            letters += yield from self._letters_in(box, most, pending=pending)
        if max_records is None and len(letters) >= most:
            count = yield from self._count(boxes, pending=pending)
            if count > most:
                text = "the oldest %d of %d dead letters of %s are listed: give max_records"
                log.warning(text, most, count, topic)
        return sorted(letters, key=lambda letter: letter.parked_ms)[:most]

    def count_dead_letters(self, topic: str, group_id: str, *, pending: bool = False) -> Steps[int]:
        """See `Admin.count_dead_letters`."""
        boxes = yield from self._letter_boxes(topic, group_id)
        return (yield from self._count(boxes, pending=pending))

    def purge_dead_letters(self, topic: str, group_id: str) -> Steps[int]:
        """See `Admin.purge_dead_letters`."""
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
        """See `Admin.redrive`."""
        _refuse_text(match)
        check_functions(match=match, on_progress=on_progress)
        if rate is not None and (isinstance(rate, bool) or not 1e-9 < rate < 1e9):
            raise InvalidArgument(f"rate is {rate!r}", hint="give records a second, 1e-9 to 1e9")
        boxes = yield from self._letter_boxes(topic, group_id, "redrive")
        if not boxes:
            return RedriveResult(0, 0, 0, 0)
        found = yield from self._described(topic)  # one that was deleted takes nothing back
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
            # Also before a real run: the question takes the ledger back where letters were lost.
            brought = yield from self._brought(box)
            if dry_run:
                kept = [Kept(brought[number], 0) for number in range(box.partitions)]
                yield from self._redrive(box, None, limits, counts).run(rows, kept, {})
            else:
                # Before it joins, and all at once: else each that is away would cost a session.
                due = [n for n in rows if n < limits.partitions and brought[n].left_of(*rows[n])]
                _, away = yield from ask_ends(topic, b"", due, self._timeout_ms)
                yield from self._bring_back(box, rows, away, limits, counts)
        counts.raise_faults(topic, dry_run=dry_run)
        return counts.result()

    # -- one dead-letter topic --------------------------------------------------------------

    def _letters_in(
        self, box: LetterBox, max_records: int, *, pending: bool
    ) -> Steps[list[DeadLetter]]:
        """The oldest letters, in the order of their parking."""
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
        """Remove all letters that are there now; returns how many."""
        ends = yield from ends_of(box, self._timeout_ms)
        # Up to the ends that were looked at: a letter that comes meanwhile stays.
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
        """Redrive as the one member of the redrive's own group."""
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
                    "the redrive of %s ended early: %d records went back; the next run goes on "
                    "behind them",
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

    # -- steps ------------------------------------------------------------------------------

    def _count(self, boxes: Sequence[LetterBox], *, pending: bool) -> Steps[int]:
        """How many letters there are, without reading one."""
        count = 0
        for box in boxes:
            brought = (yield from self._brought(box)) if pending else {}
            for number, (start, end) in enumerate((yield from ends_of(box, self._timeout_ms))):
                count += brought.get(number, Brought()).left_of(start, end)
        return count

    def _letter_boxes(
        self, topic: str, group_id: str, command: str = "show"
    ) -> Steps[list[LetterBox]]:
        """Where the letters are; none: the group reads the topic, and there never was a letter.

        `command`: that of `ringlog dlq` which does the same, for hints.

        Raises:
            UnknownTopic, UnknownGroup, InvalidArgument (DC3): and there are no letters of it.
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
                # Only to look: which topic was meant is a guess.
                hint=f"ringlog dlq show {read[0]} {group_id}"
                if len(read) == 1
                else "ringlog dlq list shows the topics and groups that have dead letters",
            )
        _tell_of_parking(topic, group)
        return boxes

    def _refuse_box(self, topics: Sequence[TopicMetadata], name: str, command: str) -> Steps[None]:
        """Raise InvalidArgument where `name` holds letters, instead of being where they failed."""
        for row in topics:
            if row.name == name and row.dead_letter_of:
                box = yield from box_of(row, topics, self._timeout_ms)
                raise InvalidArgument(
                    f"{name!r} is the dead-letter topic of group {box.group_id!r}",
                    hint="name the topic in which the records failed: "
                    f"ringlog dlq {command} {box.topic or 'TOPIC'} {box.group_id}",
                )

    def _described(self, topic: str) -> Steps[DescribeTopicResponse]:
        """Look a topic up without making it. Raises UnknownTopic."""
        body = DescribeTopicRequest(topic)
        answer = yield from ask(ANY_BROKER, body, timeout_ms=self._timeout_ms)
        return answer.expect(DescribeTopicResponse)

    def _brought(self, box: LetterBox) -> Steps[dict[int, Brought]]:
        """What was brought back, by partition."""
        body = FetchCommittedRequest(box.redrive_group, [box.name], with_settled=True)
        answer = yield from self._ask_coordinator(box.redrive_group, body)
        found = dict.fromkeys(range(box.partitions), Brought())
        for row in answer.expect(FetchCommittedResponse).partitions:
            if row.topic_uuid == box.topic_uuid:
                found[row.partition] = Brought(max(0, row.offset), row.settled)
        return found


def _tell_of_parking(topic: str, group: GroupInfo) -> None:
    """Who looks right after a record failed may miss its letter."""
    count = sum(row.parking for row in group.partitions if row.topic == topic)
    if count:
        log.warning(
            "records of %s are on their way to the dead letters of group %s (%d), and not among "
            "them yet: look again, or see ringlog group describe %s",
            topic,
            group.group_id,
            count,
            group.group_id,
        )


def _refuse_text(match: object) -> None:
    """`ringlog dlq redrive --match` takes one, so people try that here."""
    if isinstance(match, str):
        raise InvalidArgument(
            f"match is {match!r}, not a function",
            hint=f"it gets each DeadLetter: match=lambda letter: {match!r} in letter.reason",
        )
