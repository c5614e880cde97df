"""Tells whose a catalogue is, and which ones it continues. This module does no I/O.

A clone of a cluster has the same id, so it writes to the same folders. But each controller process
has a writer id of its own, and a catalogue has the writers and numbers of those before it.
"""

import hashlib

from msgspec.structs import replace

from ringlog.archive.formats import Branch, Copy
from ringlog.registry.history import HistoryRecord

MAX_BRANCHES = 32


def checksum_of(copy: Copy) -> str:
    """Return the checksum by which the registry names a catalogue. This is a stored format.

    The names of spans and pages are random and their objects never change, so it stands for all
    records. It leaves out the times, in which a checkpoint's copy of the catalogue may differ.
    """
    words = [str(copy.catalogue), copy.generation]
    words += [f"{one.start}:{one.end}" for one in copy.partitions]
    words += [f"{span.name}:{span.packs}" for span in copy.spans]
    return hashlib.sha256(" ".join(words).encode()).hexdigest()[:16]


def is_named(copy: Copy, number: int, checksum: str) -> bool:
    """Return True for this very catalogue. A stored reference may lack the checksum."""
    return copy.catalogue == number and checksum in {"", checksum_of(copy)}


def branches_of(copy: Copy) -> tuple[Branch, ...]:
    """Return a catalogue's lineage. One that stores none continues the number before it."""
    return copy.lineage or (Branch("", copy.generation, 0, copy.catalogue),)


def writer_of(copy: Copy) -> str:
    """Return the id of a catalogue's writer, or "" if it stores no lineage."""
    return branches_of(copy)[-1].writer


def continues(copy: Copy, record: HistoryRecord) -> bool:
    """Return True for the catalogue that the registry names, and those that were made from it."""
    return any(
        one.first <= record.catalogue <= one.last and record.writer in {"", one.writer}
        for one in branches_of(copy)
    )


def successor(copy: Copy, writer: str) -> Copy:
    """Return a changed catalogue under the next number."""
    number = copy.catalogue + 1
    branches = list(branches_of(copy))
    last = branches[-1]
    if (last.writer, last.generation, last.last) == (writer, copy.generation, copy.catalogue):
        branches[-1] = replace(last, last=number)
    else:
        branches.append(Branch(writer, copy.generation, number, number))
    return replace(copy, catalogue=number, lineage=tuple(branches[-MAX_BRANCHES:]))


def forked(copy: Copy, record: HistoryRecord, highest: int) -> Copy:
    """Return a catalogue whose successor continues `record`, and skips all up to `highest`."""
    number = record.catalogue
    branches = [
        replace(one, last=min(one.last, number)) for one in branches_of(copy) if one.first <= number
    ]
    branches.append(Branch(record.writer, copy.generation, number, number))
    return replace(copy, catalogue=highest, lineage=tuple(branches), fork=highest + 1)
