"""Finds records whose schema ids would mean something else, or nothing, in another cluster."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec

from ringlog.archive.archive import Archive
from ringlog.archive.backups import read_packs, spans_of, verify_packs
from ringlog.archive.formats import TopicBackup
from ringlog.archive.target import ImportRefused, Target
from ringlog.client.errors import NotAuthorized, UnknownTopic
from ringlog.client.protocol.owned_topics import SCHEMAS, owner_of
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.storage.types import Buffer

_ID_END = 5
"""Confluent's wire format begins with a zero byte, and the schema's id in four bytes."""


class _Schema(msgspec.Struct):
    text: str
    digest: bytes
    references: list[dict[str, str | int]]


class _Change(msgspec.Struct):
    subject: str
    version: int = 0
    id: int = 0
    schema: _Schema | None = None


class _Entry(msgspec.Struct):
    """A part of the stored format that `services/schema_registry/state.py` describes."""

    read_to: int
    change: _Change


class _Registry:
    """The schemas that a registry's topic has ever held. An id is never given out twice."""

    def __init__(self, records: Iterable[tuple[int, bytes | None]]) -> None:
        self.schemas: dict[int, _Schema] = {}
        self.ids: dict[tuple[object, object], int] = {}
        """The id of each subject and version."""
        changed_at = -1
        for offset, value in records:
            with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                entry = msgspec.json.decode(value or b"", type=_Entry)
                if entry.read_to > changed_at:  # otherwise its writer has lost a race
                    changed_at = offset
                    self.ids[entry.change.subject, entry.change.version] = entry.change.id
                    if entry.change.schema is not None:
                        self.schemas[entry.change.id] = entry.change.schema

    def differences(self, target: _Registry) -> dict[int, str]:
        """Say what is wrong with each id on the target. References come before their users."""
        found = {}
        for number, ours in self.schemas.items():
            theirs = target.schemas.get(number)
            used = [(one["subject"], one["version"]) for one in ours.references]
            if theirs is None:
                found[number] = "does not have it"
            elif ours.digest != theirs.digest and (
                ours.text != theirs.text or ours.references != theirs.references
            ):
                found[number] = "has another schema with that id"
            elif any(
                self.ids.get(k) in found or self.ids.get(k) != target.ids.get(k) for k in used
            ):
                found[number] = "has other schemas in place of those that it refers to"
        return found


def schema_ids(batch: Buffer) -> Iterator[int]:
    """Yield the ids of the keys and values that look like Confluent's wire format."""
    for record in decode_records(batch):
        for data in (record.key, record.value):
            if data and len(data) >= _ID_END and not data[0] and any(data[1:_ID_END]):
                yield int.from_bytes(data[1:_ID_END])


def has_records(target: Target, topic: str) -> bool:
    """Return whether a registry's topic exists on the target, and has been written to."""
    try:
        return target.admin.describe_topic(topic).partitions[0].log_end != 0
    except UnknownTopic:
        return False


def check_schemas(
    archive: Archive, registry: TopicBackup, topics: Sequence[TopicBackup], target: Target
) -> None:
    """Raise ImportRefused unless the target's own registry has the schemas that the topics use.

    The topics are read only if the two registries differ.
    """
    if (found := verify_packs(archive, [registry], lambda _done, _total: None)).missing:
        error = found.damage[0][1]
        error.hint = "the schemas cannot be compared with the target's; add --without-schemas"
        raise error
    saved = (one for batch in _batches(archive, registry) for one in decode_records(batch))
    ours = _Registry((one.offset, one.value) for one in saved)
    try:
        stored = target.values(registry.name) if has_records(target, registry.name) else []
        differences = ours.differences(_Registry(stored))
    except NotAuthorized:
        differences = dict.fromkeys(ours.schemas, "is closed to this user, who needs rights on it")
    if differences:
        for topic in topics:
            if owner_of(topic).kind is not SCHEMAS:
                _check_topic(archive, topic, registry.name, differences)


def _check_topic(
    archive: Archive, topic: TopicBackup, registry: str, differences: Mapping[int, str]
) -> None:
    for batch in _batches(archive, topic):
        for number in differences.keys() & schema_ids(batch):
            raise ImportRefused(
                f"topic {topic.name!r} uses schema {number}, but the registry in {registry!r} on "
                f"the target {differences[number]}",
                hint="nothing was changed; restore onto a cluster without schemas, or add "
                "--without-schemas and read the topic with a second registry, whose topic you get "
                f"with --topics {registry} --suffix .old",
            )


def _batches(archive: Archive, topic: TopicBackup) -> Iterator[Buffer]:
    for _, _, pack in read_packs(archive, spans_of(archive, [topic])):
        for _, data in pack.result().parts:
            for at, header in iter_batches(data):
                if not header.is_empty:
                    yield data[at : at + header.size_bytes]
