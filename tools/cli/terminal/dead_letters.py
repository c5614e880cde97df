"""The screens of `ringlog dlq show`: an overview by reason, and one dead letter in full."""

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ringlog.client.group_info import DeadLetter
from ringlog.tools.cli.output import counted, time_text, timestamp_text
from ringlog.tools.cli.terminal import layout

_MOST_REASONS = 8
"""Rarer reasons are counted together, so that the overview stays on one screen."""
_MOST_VARIANTS = 3
"""Up to this many similar reasons, such as `HTTP 404` and `HTTP 500`, are listed separately."""
_REASON_LINES = 4
_REASON_COLUMNS = ("", "count", "pending", "reason")
_OTHER_LINES = 9
"""Room on the screen for the headings, blank lines, closing hints and the shell's next prompt."""
_SHOWN_BYTES = 400
"""More of a key or value than a line can show."""

_ID = re.compile(r"""((?<!\w)'[^']*'|"[^"]*"|(?<![\w.@-])[\w.@-]*[\d@][\w.@-]*)""")
"""Quoted text, or a word with a digit or an @. It is one group, so that `split` returns it."""


class _Reason(NamedTuple):
    text: str
    """With `*` in place of the ids that differ between its variants."""
    variants: dict[str, str]
    """Maps each exact reason to the ids that stand for those `*`."""


def abridged(letter: DeadLetter) -> DeadLetter:
    """Return no more of a dead letter than an overview shows."""
    record = letter.record
    key = record.key and record.key[:_SHOWN_BYTES]
    value = record.value and record.value[:_SHOWN_BYTES]
    return replace(letter, record=replace(record, key=key, value=value, headers=()))


def print_overview(
    heading: str, counted_letters: Sequence[DeadLetter], listed: Sequence[DeadLetter]
) -> None:
    """Print each reason once with its count, and a line for each letter in `listed`.

    The reasons come first if everything fits the screen. Otherwise they come last, because the
    end of the output is what stays in view.
    """
    by_text = defaultdict[str, list[DeadLetter]](list)
    for letter in counted_letters:
        by_text[letter.reason].append(letter)

    def letters_of(texts: Sequence[str]) -> list[DeadLetter]:
        return [letter for text in texts for letter in by_text[text]]

    reasons = sorted(_fold(list(by_text)), key=lambda one: -len(letters_of(list(one.variants))))
    labels: dict[str, str] = {}
    rows = []
    for number, reason in enumerate(reasons[:_MOST_REASONS], 1):
        labels |= {text: f"#{number} {ids}".rstrip() for text, ids in reason.variants.items()}
        rows.append((f"#{number}", letters_of(list(reason.variants)), reason.text))
    if rare := [text for text in by_text if text not in labels]:
        rows.append(("", letters_of(rare), counted(len(rare), "other reason")))
    table = _reason_table(rows)
    table_height = len(layout.table_lines(_REASON_COLUMNS, table))
    layout.print_heading(heading)
    if table_height + len(listed) + _OTHER_LINES <= layout.height():
        layout.print_table(_REASON_COLUMNS, table)
        _print_lines(listed, labels)
    else:
        _print_lines(listed, labels)
        layout.print_table(_REASON_COLUMNS, table, heading)
    layout.start_section()
    layout.print_text(f"--record {record_id(listed[0])} shows that dead letter in full")


def _reason_table(
    rows: Sequence[tuple[str, list[DeadLetter], str]],
) -> list[tuple[str, int, int, str]]:
    """Count each reason's letters, and shorten the reasons until they fit the screen together."""
    room = layout.width() - len("#1  1000000  pending  ")
    most_lines = _REASON_LINES
    while True:
        table = [
            (
                label,
                len(letters),
                sum(not letter.redriven for letter in letters),
                layout.summary(text or "(none)", room, most_lines),
            )
            for label, letters, text in rows
        ]
        height = len(layout.table_lines(_REASON_COLUMNS, table)) + _OTHER_LINES
        if height <= layout.height() or most_lines == 1:
            return table
        most_lines -= 1


def _print_lines(letters: Sequence[DeadLetter], labels: dict[str, str]) -> None:
    has_done = any(letter.redriven for letter in letters)
    layout.print_table(
        ("record", "failed (UTC)", *["done"] * has_done, "reason", "key", "value"),
        [
            (
                record_id(letter),
                time_text(letter.parked_ms).removesuffix(" UTC"),
                *["yes" if letter.redriven else ""] * has_done,
                labels.get(letter.reason, letter.reason),
                _text((letter.record.key or b"")[:_SHOWN_BYTES]),
                _text((letter.record.value or b"")[:_SHOWN_BYTES]),
            )
            for letter in letters
        ],
        clipped=("reason", "key", "value"),
    )


def _fold(texts: Sequence[str]) -> list[_Reason]:
    """Combine the reasons that differ only in ids, such as `no order 17` and `no order 18`."""
    alike = defaultdict[tuple[str, ...], dict[str, list[str]]](dict)
    for text in texts:
        pieces = _ID.split(text)  # plain text and ids alternate
        alike[tuple(pieces[::2])][text] = pieces
    reasons = []
    for variants in alike.values():
        if len(variants) <= _MOST_VARIANTS:
            reasons += [_Reason(text, {text: ""}) for text in variants]
            continue
        places = list(zip(*variants.values(), strict=True))
        differing = [place for place, found in enumerate(places) if len(set(found)) > 1]
        shape = "".join("*" if n in differing else found[0] for n, found in enumerate(places))
        ids = {text: " ".join(pieces[n] for n in differing) for text, pieces in variants.items()}
        reasons.append(_Reason(shape, ids))
    return reasons


def print_in_full(letter: DeadLetter) -> None:
    """Print everything that is known about a dead letter, with nothing cut short."""
    state = "redriven or discarded" if letter.redriven else "pending"
    facts = [
        ("reason", letter.reason),
        ("attempts", letter.attempts),
        ("failed", time_text(letter.parked_ms)),
        ("timestamp", timestamp_text(letter.timestamp_ms)),
        ("member", letter.member_id),
        ("key", _text(letter.record.key)),
        *(("header", f"{name}: {_text(value)}") for name, value in letter.headers),
    ]
    title = f"{letter.topic}-{record_id(letter)} in group {letter.group_id}: {state}"
    layout.print_table(("", ""), facts, title)
    value = letter.record.value
    if value is None:
        layout.print_heading("no value (a tombstone)")
    else:
        layout.print_heading(f"value ({counted(len(value), 'byte')})")
        layout.print_verbatim(_text(value))
    if letter.traceback:
        layout.print_heading("traceback")
        layout.print_verbatim(letter.traceback)


def record_id(letter: DeadLetter) -> str:
    """Return the text by which `--record` selects a dead letter."""
    return f"{letter.partition}@{letter.offset}"


def _text(data: bytes | None) -> str:
    return "(none)" if data is None else data.decode(errors="backslashreplace")
