"""The registry's state, and the entries of its topic that change it.

The entries are a stored format: one JSON object for each record, in a topic with one partition.
Instances do not elect a leader. An entry names the offset up to which its writer had read, and
counts only if no other entry has counted since. The writer of one that does not count tries again.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Annotated, Literal

import msgspec

from ringlog.services.schema_registry.errors import ApiError, Code

FORMAT = 1
MAX_ID = 2**31 - 1
IDS_PER_EPOCH = 1_000
"""The ids that are skipped after a failover, because the other site may have given them out."""

Number = Annotated[int, msgspec.Meta(ge=1, le=MAX_ID)]
SchemaType = Literal["AVRO", "JSON", "PROTOBUF"]
Setting = Literal["compatibility", "mode"]
DEFAULTS: dict[Setting, str] = {"compatibility": "BACKWARD", "mode": "READWRITE"}


class Reference(msgspec.Struct, frozen=True):
    """A version of a subject that a schema uses under `name`."""

    name: str
    subject: str
    version: int


class Schema(msgspec.Struct, frozen=True):
    """A checked schema. Schemas with the same `digest` differ only in their spelling."""

    type: SchemaType
    text: str
    references: tuple[Reference, ...]
    digest: bytes


class Registered(msgspec.Struct, tag="register"):
    """Adds a version. `schema` is None if its id exists."""

    subject: str
    version: Number
    id: Number
    schema: Schema | None


class Deleted(msgspec.Struct, tag="delete"):
    """Hides versions, or removes them."""

    subject: str
    versions: list[int]
    is_permanent: bool


class Configured(msgspec.Struct, tag="configure"):
    """Sets or removes a setting. The subject is empty for the default of all subjects."""

    subject: str
    setting: Setting
    value: str | None


Change = Registered | Deleted | Configured


class Entry(msgspec.Struct):
    """One record of the topic."""

    format: int
    read_to: int
    epoch: int
    """The epoch of the site's last promotion, or 1."""
    change: Change


class Version(msgspec.Struct):
    """One version of a subject."""

    id: int
    is_deleted: bool = False


class State:
    """What the entries so far add up to."""

    def __init__(self) -> None:
        self.schemas: dict[int, Schema] = {}
        self.subjects: dict[str, dict[int, Version]] = {}
        self.settings: dict[tuple[str, Setting], str] = {}
        self.ids: dict[bytes, int] = {}
        """The id of each digest."""
        self.uses: dict[int, set[tuple[str, int]]] = defaultdict(set)
        """The subjects and versions that have each id."""
        self.position = 0
        """The offset of the next record to read."""
        self.site_epoch = 1
        """The epoch that new entries get."""
        self._changed_at, self._last_id, self._epoch = -1, 0, 1

    def apply(self, offset: int, entry: Entry | None) -> bool:
        """Apply the record at `offset`, and return whether it counts."""
        self._last_id += offset - self.position  # each lost record may have taken an id
        self.position = offset + 1
        if entry is None or entry.read_to <= self._changed_at:
            return False
        self._last_id += IDS_PER_EPOCH * max(0, entry.epoch - self._epoch)
        self._changed_at, self._epoch = offset, max(entry.epoch, self._epoch)
        match change := entry.change:
            case Registered():
                self._register(change)
            case Deleted():
                self._delete(change)
            case Configured(subject, setting, None):
                self.settings.pop((subject, setting), None)
            case Configured(subject, setting, value):
                self.settings[subject, setting] = str(value)
        return True

    def _register(self, change: Registered) -> None:
        self._last_id = max(self._last_id, change.id)
        if change.schema is not None:
            self.schemas[change.id] = change.schema
            self.ids.setdefault(change.schema.digest, change.id)
        if change.id in self.schemas:
            self.subjects.setdefault(change.subject, {})[change.version] = Version(change.id)
            self.uses[change.id].add((change.subject, change.version))

    def _delete(self, change: Deleted) -> None:
        versions = self.subjects.get(change.subject, {})
        for number in versions.keys() & change.versions:
            version = versions[number]
            version.is_deleted = True
            if change.is_permanent:
                del versions[number]
                self.uses[version.id].discard((change.subject, number))
                if not self.uses[version.id]:
                    self.ids.pop(self.schemas.pop(version.id).digest, None)
        if not versions:
            self.subjects.pop(change.subject, None)
        if all(one.is_deleted for one in versions.values()):
            for setting in DEFAULTS:
                self.settings.pop((change.subject, setting), None)

    def next_id(self) -> int:
        """Return an id that was never used."""
        number = self._last_id + IDS_PER_EPOCH * max(0, self.site_epoch - self._epoch) + 1
        if number > MAX_ID:
            raise ApiError(Code.NOT_PERMITTED, f"No id is left after {MAX_ID}")
        return number

    def setting(self, subject: str, name: Setting) -> str:
        """Return the value of a setting that applies to a subject."""
        return self.settings.get((subject, name)) or self.settings.get(("", name), DEFAULTS[name])

    def versions(self, subject: str, *, deleted: bool = False) -> dict[int, Version]:
        """Return a subject's versions in order. Deleted ones are included only if asked for."""
        found = sorted(self.subjects.get(subject, {}).items())
        return {number: one for number, one in found if deleted or not one.is_deleted}

    def referring(self, subject: str, version: int, *, deleted: bool = False) -> Iterator[int]:
        """Yield the ids of the schemas that refer to a version. Deleted ones only if asked for."""
        for number, schema in self.schemas.items():
            if any((one.subject, one.version) == (subject, version) for one in schema.references):
                uses = (self.subjects[name][one] for name, one in self.uses[number])
                if deleted or not all(one.is_deleted for one in uses):
                    yield number
