"""The pages that explain, redrive, correct, discard and purge dead letters."""

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from msgspec import structs
from starlette.responses import RedirectResponse, Response

from ringlog.client import InvalidArgument, RejectRecord, UnknownGroup, UnknownTopic
from ringlog.client.admin.redrive import size_of
from ringlog.client.admin.redrive_readers import no_reader, reader_warnings
from ringlog.client.admin.repeated_letters import record_identity
from ringlog.client.group.dead_letters import KEPT_CORRECTION
from ringlog.client.group_info import DeadLetter
from ringlog.services.console.browse import Preview, preview
from ringlog.services.console.findings import plural
from ringlog.services.console.visit import Outcome, Visit, url, whole_number
from ringlog.storage.records.one_group import CORRECTS

MAX_LISTED = 5_000
MAX_LISTED_BYTES = 64 << 20
_PAGE_LETTERS = 20
_PLACE = re.compile(r"^(cannot deserialize \S+ at offset \d+: |\S+: the record at offset \d+ is )")
"""How the reason for an invalid value or envelope begins."""
_EXCEPTION_TYPE = re.compile(r"(?:(?:[\w<>]+\.)+\w+|_?[A-Z]\w*)(?=: )")
_REJECTION = f"\n{RejectRecord.__module__}.{RejectRecord.__name__}"
"""How a traceback names that exception, whose reason is only its message."""
_VARIABLE = re.compile(r"""(?<!\w)'[^']*'|"[^"]*"|[\w.@-]*[\d@][\w.@-]*""")

type _RecordId = tuple[str, bytes]


class _Receivers(NamedTuple):
    """Who can get the copies of a group's dead letters."""

    choices: list[tuple[str, str]]
    refusal: str
    """Why the group itself cannot, or empty."""


class _Failed(NamedTuple):
    """A record with pending dead letters. An action covers all of them, whatever their reasons."""

    kind: str
    reason: str
    """That of its latest failure."""
    letter_ids: tuple[str, ...]
    has_correction: bool


class _Selection:
    """The records with pending dead letters that the request's filters select."""

    def __init__(self, visit: Visit, ends: Mapping[str, int] | None = None) -> None:
        """With `ends`, leave out each record that has a dead letter after the previewed ones."""
        self.ends: dict[str, int] = {}
        """Where the pending dead letters end."""
        records: dict[_RecordId, _Failed] = {}
        changed = set[_RecordId]()

        def note(letter: DeadLetter) -> None:
            where, offset = _stored_at(letter), letter.record.offset
            self.ends[where] = offset + 1
            _note_failure(records, letter)
            if ends is not None and offset >= ends.get(where, 0):
                changed.add(_record_id(letter))

        visit.admin.scan_dead_letters(visit.text("topic"), visit.text("group"), note, pending=True)
        self.records = {
            key: failed
            for key, failed in records.items()
            if key not in changed and _is_selected(visit, failed)
        }

    def has(self, letter: DeadLetter) -> bool:
        """Return True for a dead letter of a selected record, unless it has only just arrived."""
        failed = self.records.get(_record_id(letter))
        return failed is not None and _letter_id(letter) in failed.letter_ids

    def reasons(self) -> list[tuple[str, int]]:
        """Return the number of records for each kind of failure, the most common first."""
        return Counter(failed.kind for failed in self.records.values()).most_common()

    @property
    def corrected(self) -> int:
        """The number of records that have a correction."""
        return sum(failed.has_correction for failed in self.records.values())


def listing(visit: Visit) -> Response:
    """List the topics and groups that have dead letters, those with the most pending first."""
    rows = visit.session.monitor.latest().dead_letters
    page = visit.page(sorted(rows, key=lambda row: -(row.pending or 0)))
    return visit.render("dead_letters", page=page)


def detail(visit: Visit) -> Response:
    """Show the oldest dead letters of a topic and group, grouped by kind of failure."""
    topic, group_id, pending = visit.text("topic"), visit.text("group"), not visit.text("all")
    stored_in = [
        row.stored_in
        for row in visit.session.monitor.latest().dead_letters
        if (row.topic, row.group_id) == (topic, group_id)
    ]
    letters, is_cut = _oldest(visit, topic, group_id, pending=pending)
    total = len(letters)
    if is_cut:
        total = visit.admin.count_dead_letters(topic, group_id, pending=pending)
    # A redrive sends a record once, however many pending dead letters a rewind has left for it.
    records = _one_for_each_record(letters)
    rows = records if pending else letters
    reasons = Counter(_kind(letter) for letter in rows)
    selected = [letter for letter in rows if _is_selected(visit, _note_failure({}, letter))]
    return visit.render(
        "dead_letter_reasons",
        topic=topic,
        group_id=group_id,
        total=total,
        listed=len(letters),
        records=len(records),
        stored_in=stored_in,
        has_source=_exists(visit, letters[0].topic if letters else topic),
        is_editable=_is_editable,
        reasons=visit.page(reasons.most_common(), "reasons", 10),
        waiting=Counter(
            map(_kind, _one_for_each_record(one for one in letters if not one.redriven))
        ),
        examples={_kind(letter): letter.reason for letter in letters},
        page=visit.page(selected, size=_PAGE_LETTERS),
        reason_id=_reason_id,
        letter_id=_letter_id,
        original=lambda letter: _original(visit, letter),
    )


def _one_for_each_record(letters: Iterable[DeadLetter]) -> list[DeadLetter]:
    """Return the dead letter of each record's latest failure."""
    latest: dict[_RecordId, DeadLetter] = {}
    for letter in letters:
        if _is_failure(letter) or _record_id(letter) not in latest:
            latest[_record_id(letter)] = letter
    return list(latest.values())


def _is_failure(letter: DeadLetter) -> bool:
    """Return False for a correction that a rewind has kept as a dead letter."""
    return letter.reason != KEPT_CORRECTION


def _note_failure(records: dict[_RecordId, _Failed], letter: DeadLetter) -> _Failed:
    """Add a dead letter to what is known of its record, and return that."""
    key = _record_id(letter)
    failed = _Failed(
        _kind(letter), letter.reason, (_letter_id(letter),), CORRECTS in dict(letter.headers)
    )
    if (earlier := records.get(key)) is not None:
        failed = (failed if _is_failure(letter) else earlier)._replace(
            letter_ids=earlier.letter_ids + failed.letter_ids,
            has_correction=earlier.has_correction or failed.has_correction,
        )
    records[key] = failed
    return failed


def _oldest(
    visit: Visit, topic: str, group_id: str, *, pending: bool
) -> tuple[list[DeadLetter], bool]:
    """Return the dead letters that a page covers, and whether there may be more."""
    letters: list[DeadLetter] = []
    size_bytes = 0

    def has_room() -> bool:
        return len(letters) < MAX_LISTED and size_bytes < MAX_LISTED_BYTES

    def keep(letter: DeadLetter) -> bool:
        nonlocal size_bytes
        letters.append(letter)
        size_bytes += size_of(letter)
        return has_room()

    visit.admin.scan_dead_letters(topic, group_id, keep, pending=pending)
    return letters, not has_room()


def redrive_form(visit: Visit) -> Response:
    """Preview a redrive of the selected dead letters."""
    topic, group_id = visit.text("topic"), visit.text("group")
    selection = _Selection(visit)
    source = topic  # the address names the dead-letter topic if its source was deleted

    def count(letter: DeadLetter) -> bool:
        nonlocal source
        if selected := selection.has(letter):
            source = letter.topic
        return selected

    result = visit.admin.redrive(topic, group_id, match=count, dry_run=True)
    readers = [
        name
        for name, row in visit.session.monitor.latest().groups.items()
        if any(partition.topic == source for partition in row.info.partitions)
    ]
    return visit.render(
        "dead_letter_redrive",
        topic=topic,
        group_id=group_id,
        result=result,
        reasons=visit.page(selection.reasons(), "reasons", 10),
        corrected=selection.corrected,
        source=source,
        receivers=_receivers(visit, source),
        previewed=_ends_field(selection.ends),
        others=[name for name in readers if name != group_id],
        kafka_readers=_kafka_readers(visit, source),
    )


def redrive(visit: Visit) -> Outcome:
    """Redrive the dead letters that the preview covered, and none that arrived after it."""
    topic, group_id = visit.text("topic"), visit.text("group")
    result = visit.admin.redrive(
        topic,
        group_id,
        match=_previewed_selection(visit, "redriven"),
        only_this_group=visit.text("receivers") != "all",
        force=bool(visit.text("force")),
    )
    warnings = [f"The redrive stopped early: {result.stopped}"] if result.stopped else []
    if result.refused:
        warnings.append(f"{plural(result.refused, 'record')} cannot be redriven: {result.why}")
    if not result.redriven:
        return Outcome.unchanged(
            "no record was sent", url("dead-letters", topic, group_id), warnings
        )
    source = visit.text("source")
    text = f"Redrove {plural(result.redriven, 'record')} of group {group_id} to {source}."
    return Outcome(text, url("dead-letters", topic, group_id), warnings)


def purge_form(visit: Visit) -> Response:
    """Ask for confirmation before deleting dead letters."""
    topic, group_id = visit.text("topic"), visit.text("group")
    shown = visit.admin.describe_dead_letters(topic, group_id)
    return visit.render(
        "confirm",
        title="Purge dead letters",
        effect=f"This deletes all dead letters of group {group_id} in topic {topic}. It has "
        f"{shown.total:,} now, of which {shown.pending:,} have not been redriven. "
        "Any that arrive from now on are kept.",
        previewed=_ends_field(shown.ends),
        name=group_id,
        back=url("dead-letters", topic, group_id),
    )


def purge(visit: Visit) -> Outcome:
    """Delete the dead letters that the confirmation counted."""
    topic, group_id = visit.text("topic"), visit.text("group")
    visit.require_confirmation(group_id)
    ends = _previewed_ends(visit) if "previewed" in visit.fields else None  # a script saw no page
    count = visit.admin.purge_dead_letters(topic, group_id, ends=ends)
    if not count:
        return Outcome.unchanged("there were no dead letters to purge", url("dead-letters"))
    text = f"Purged {plural(count, 'dead letter')} of group {group_id} in {topic}."
    return Outcome(text, url("dead-letters"))


def discard_form(visit: Visit) -> Response:
    """Ask for confirmation before giving up on the selected dead letters."""
    topic = visit.text("topic")
    group_id = visit.text("group")
    selection = _Selection(visit)
    count = visit.admin.discard_dead_letters(topic, group_id, match=selection.has, dry_run=True)
    consequences = []
    if count != len(selection.records):
        consequences.append(f"They stand for the {plural(len(selection.records), 'record')} below.")
    if selection.corrected:
        consequences.append(
            f"This includes the corrected value of {plural(selection.corrected, 'record')}."
        )
    return visit.render(
        "confirm",
        title="Discard dead letters",
        effect=f"This gives up on {plural(count, 'dead letter')} of group {group_id} in topic "
        f"{topic}. No redrive will send them. They stay readable until they are purged.",
        consequences=consequences,
        reasons=visit.page(selection.reasons(), "reasons", 10),
        previewed=_ends_field(selection.ends),
        name=group_id,
        back=url("dead-letters", topic, group_id),
    )


def discard(visit: Visit) -> Outcome:
    """Discard the dead letters that the confirmation counted."""
    topic = visit.text("topic")
    group_id = visit.text("group")
    visit.require_confirmation(group_id)
    count = visit.admin.discard_dead_letters(
        topic, group_id, match=_previewed_selection(visit, "discarded")
    )
    if not count:
        back = url("dead-letters", topic, group_id)
        return Outcome.unchanged("none of these dead letters was pending", back)
    text = f"Discarded {plural(count, 'dead letter')} of group {group_id} in {topic}."
    return Outcome(text, url("dead-letters", topic, group_id))


def resend_form(visit: Visit) -> Response:
    """Show a dead letter's value for editing."""
    topic = visit.text("topic")
    group_id = visit.text("group")
    source = visit.required_number("partition"), visit.required_number("offset")
    found: list[DeadLetter] = []

    def keep(letter: DeadLetter) -> None:
        if (letter.partition, letter.offset) == source:
            found.append(letter)

    visit.admin.redrive(topic, group_id, match=keep, dry_run=True)
    back = url("dead-letters", topic, group_id)
    if not found:  # as after a second click, which has failed for the same reason
        visit.error = None
        why = "the record has no pending dead letter, so it has been resent or discarded already"
        return RedirectResponse(visit.session.announce(Outcome.unchanged(why, back)), 303)
    if not _is_editable(found[0]):
        raise InvalidArgument(
            "this value is binary or has carriage returns, so it cannot be edited here",
            hint="use ringlog dlq resend --value-file",
        )
    return visit.render(
        "dead_letter_resend",
        letter=found[0],
        letter_id=_letter_id(found[0]),
        value=(found[0].record.value or b"").decode(),
        back=back,
        receivers=_receivers(visit, found[0].topic),
        kafka_readers=_kafka_readers(visit, found[0].topic),
    )


def resend(visit: Visit) -> Outcome:
    """Redrive one record with the edited value."""
    topic = visit.text("topic")
    group_id = visit.text("group")
    if "value" not in visit.fields:
        raise InvalidArgument("nothing was resent", hint="enter the corrected value")
    only_this_group = visit.text("receivers") != "all"
    force = bool(visit.text("force"))
    back = url("dead-letters", topic, group_id)
    if (null_letter := visit.text("null_letter")) and not visit.fields["value"]:
        result = visit.admin.redrive(
            topic,
            group_id,
            match=lambda letter: _letter_id(letter) == null_letter,
            only_this_group=only_this_group,
            force=force,
        )
        if not result.redriven:
            why = result.why or result.stopped or "it has no pending dead letter"
            raise InvalidArgument(f"the record cannot be resent: {why}")
        return Outcome("Resent the record with its null value.", back)
    visit.admin.resend_dead_letter(
        topic,
        group_id,
        visit.required_number("partition"),
        visit.required_number("offset"),
        visit.fields["value"].replace("\r\n", "\n"),  # browsers send line breaks as CRLF
        only_this_group=only_this_group,
        force=force,
    )
    return Outcome("Resent the corrected record.", back)


def _is_editable(letter: DeadLetter) -> bool:
    """Return False for a value that a form would change."""
    return not re.search("[\0\r\ufffd]", (letter.record.value or b"").decode(errors="replace"))


def _exists(visit: Visit, topic: str) -> bool:
    try:
        visit.admin.describe_topic(topic)
    except UnknownTopic:
        return False
    return True


def _receivers(visit: Visit, source: str) -> _Receivers:
    """Return the choices of who gets the copies, without those that would be refused."""
    group_id = visit.text("group")
    try:
        rows = visit.admin.describe_group(group_id).partitions
        has_left = all(row.topic != source for row in rows)
        refusal = no_reader(group_id, source, has_left=True) if has_left else ""
    except UnknownGroup:
        refusal = no_reader(group_id, source, has_left=False)
    choices = [] if refusal else [("group", f"Only group {group_id}")]
    # A copy for every group needs the same rights as a corrected record.
    if not visit.refusal(url("dead-letters", visit.text("topic"), group_id, "resend")):
        choices.append(("all", f"Every group that reads {source}"))
    return _Receivers(choices, refusal)


def _kafka_readers(visit: Visit, source: str) -> list[str]:
    """Return warnings about the groups that even receive the copies for one group."""
    group_id = visit.text("group")
    return reader_warnings(visit.admin.list_groups, source, group_id, only_this_group=True)


def _ends_field(ends: dict[str, int]) -> str:
    return " ".join(f"{where}={end}" for where, end in ends.items())


def _previewed_ends(visit: Visit) -> dict[str, int]:
    pairs = (pair.partition("=") for pair in visit.text("previewed").split())
    return {where: whole_number(end, "offset") for where, _, end in pairs}


def _previewed_selection(visit: Visit, done: str) -> Callable[[DeadLetter], bool]:
    """Return a test for the selected dead letters that existed when the form was shown."""
    if not (ends := _previewed_ends(visit)):
        raise InvalidArgument(f"nothing was {done}", hint="confirm the preview")
    return _Selection(visit, ends).has


def _is_selected(visit: Visit, failed: _Failed) -> bool:
    reason, search, one = map(visit.text, ("reason", "search", "letter"))
    return (
        (not reason or _reason_id(failed.kind) == reason)
        and (not one or one in failed.letter_ids)
        and search.lower() in failed.reason.lower()
    )


def _kind(letter: DeadLetter) -> str:
    """Return the type of the exception, or else the reason without its ids and quotations."""
    if _REJECTION in letter.traceback:
        return RejectRecord.__name__
    reason = _PLACE.sub("", letter.reason)
    return found[0] if (found := _EXCEPTION_TYPE.match(reason)) else _VARIABLE.sub("…", reason)


def _reason_id(reason: str) -> str:
    """Return a name for a reason that is safe in links, even if the reason is empty."""
    return hashlib.blake2b(reason.encode(), digest_size=8).hexdigest()


def _stored_at(letter: DeadLetter) -> str:
    return f"{letter.record.topic}:{letter.record.partition}"


def _record_id(letter: DeadLetter) -> _RecordId:
    return _stored_at(letter), record_identity(letter)


def _letter_id(letter: DeadLetter) -> str:
    return f"{_stored_at(letter)}:{letter.record.offset}"


def _original(visit: Visit, letter: DeadLetter) -> Preview:
    """Return the record without the headers that the broker added."""
    return preview(visit.clients.readable(structs.replace(letter.record, headers=letter.headers)))
