"""The operations of the REST API. Each returns its response, or a `Write` that holds it."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, get_args

import msgspec

from ringlog.registry.access import Operation
from ringlog.services.schema_registry import sources
from ringlog.services.schema_registry.checkers import Job, Result, Results, Source
from ringlog.services.schema_registry.errors import ApiError, Code
from ringlog.services.schema_registry.logins import Rights
from ringlog.services.schema_registry.state import (
    MAX_ID,
    Configured,
    Deleted,
    Reference,
    Registered,
    Schema,
    SchemaType,
    Setting,
    State,
    Version,
)
from ringlog.services.schema_registry.store import Write

MAX_SUBJECT_LENGTH = 500
_CHECKS = ("BACKWARD", "FORWARD", "FULL")
_VALUES: dict[Setting, tuple[str, ...]] = {
    "compatibility": ("NONE", *_CHECKS, *(f"{one}_TRANSITIVE" for one in _CHECKS)),
    "mode": ("READWRITE", "READONLY", "IMPORT"),
}


class _Given(msgspec.Struct, rename="camel"):
    schema: str
    schema_type: SchemaType | None = None
    references: list[Reference] | None = None
    id: int | None = None
    version: int | None = None
    metadata: dict[str, Any] | None = None
    rule_set: dict[str, Any] | None = None


@dataclass
class Call:
    """One request. `subject` and `number` are the parts of its path that vary."""

    state: State
    results: Results
    rights: Rights
    query: Mapping[str, str]
    body: bytes
    subject: str = ""
    number: str = ""

    def flag(self, name: str) -> bool:
        """Return whether a query parameter is true."""
        return self.query.get(name, "").lower() == "true"

    def page[T](self, rows: Iterable[T]) -> list[T]:
        """Return the rows that the parameters `offset` and `limit` select."""
        start, limit = (_number(self.query.get(name, "")) for name in ("offset", "limit"))
        return list(rows)[start:][: limit or None]

    def may_see(self, subject: str) -> bool:
        """Return whether the user may read a subject."""
        return self.rights.allow(Operation.DESCRIBE, subject)

    def versions(self, *, deleted: bool | None = None) -> dict[int, Version]:
        """Return the subject's versions, of which there must be at least one."""
        deleted = self.flag("deleted") if deleted is None else deleted
        if not (found := self.state.versions(self.subject, deleted=deleted)):
            raise ApiError(Code.NO_SUBJECT, f"Subject {self.subject!r} not found")
        return found

    def version(self, *, deleted: bool | None = None) -> int:
        """Return the number of the version that the path names."""
        is_latest = self.number in {"latest", "-1"}
        if not (is_latest or _number(self.number)):
            text = f"Version {self.number!r} is neither 'latest' nor a number from 1 to {MAX_ID}"
            raise ApiError(Code.INVALID_VERSION, text)
        versions = self.versions(deleted=deleted)
        if (number := max(versions) if is_latest else int(self.number)) not in versions:
            raise ApiError(Code.NO_VERSION, f"Subject {self.subject!r} has no version {number}")
        return number

    def given(self) -> tuple[_Given, Source, Result]:
        """Return the body, its schema, and the result of parsing that."""
        try:
            given = msgspec.json.decode(self.body, type=_Given)
        except (ValueError, RecursionError) as error:
            raise sources.invalid(f"the request is malformed: {error}") from None
        if any(any(one.values()) for one in (given.metadata, given.rule_set) if one):
            raise sources.invalid("metadata and rule sets are not supported")
        references = given.references or []
        for one in references:
            self.rights.require(Operation.DESCRIBE, one.subject)
        pinned = (
            Reference(one.name, one.subject, max(self.state.versions(one.subject), default=-1))
            if one.version == -1
            else one
            for one in references
        )
        kind = given.schema_type or "AVRO"
        source = sources.source_of(self.state, kind, given.schema, [*dict.fromkeys(pinned)])
        (parsed,) = self.results.of(Job("parse", source))
        if parsed.error:
            raise sources.invalid(parsed.error)
        return given, source, parsed

    def source(self, schema_id: int) -> Source:
        """Return a stored schema as the input of a check."""
        schema = self.state.schemas[schema_id]
        return sources.source_of(self.state, schema.type, schema.text, schema.references)

    def conversions(self, schema_id: int) -> list[Job]:
        """Return the job that puts a schema into the requested format, if it needs one."""
        schema = self.state.schemas[schema_id]
        if schema.type != "PROTOBUF":
            return []
        if self.query.get("format") == "serialized":
            return [Job("serialize", self.source(schema_id))]
        return [] if ";" in schema.text else [Job("as_text", self.source(schema_id))]

    def shown(self, schema_id: int) -> dict[str, Any]:
        """Return the fields that describe a schema."""
        schema = self.state.schemas[schema_id]
        fields: dict[str, Any] = {"schema": schema.text}
        for converted in self.results.of(*self.conversions(schema_id)):
            if converted.error and self.query.get("format") == "serialized":
                raise sources.invalid(converted.error)
            fields["schema"] = converted.text or schema.text  # a broken one must not fail a listing
        fields |= {"schemaType": schema.type} if schema.type != "AVRO" else {}
        return fields | ({"references": schema.references} if schema.references else {})

    def shown_version(self, subject: str, version: int) -> dict[str, Any]:
        """Return the fields that describe a version."""
        schema_id = self.state.subjects[subject][version].id
        return {"subject": subject, "version": version, "id": schema_id, **self.shown(schema_id)}

    def uses(self) -> list[tuple[str, int]]:
        """Return the versions that the user may see of the id in the path."""
        if (schema_id := _number(self.number)) not in self.state.schemas:
            raise ApiError(Code.NO_SCHEMA, f"Schema {self.number} not found")
        if not (
            found := sorted(u for u in self.state.uses[schema_id].copy() if self.may_see(u[0]))
        ):
            text = f"User {self.rights.user!r} has no right on a topic that uses schema {schema_id}"
            raise ApiError(Code.DENIED, text)
        return found

    def check_writable(self) -> None:
        """Refuse a change of a read-only subject."""
        if self.state.setting(self.subject, "mode") == "READONLY":
            raise ApiError(Code.NOT_PERMITTED, f"Subject {self.subject!r} is in read-only mode")


def _number(text: str) -> int:
    """Return a number from 1 to `MAX_ID`, or else 0."""
    is_number = text.isascii() and text.isdecimal() and len(text) <= 10
    return int(text) if is_number and int(text) <= MAX_ID else 0


def schema_by_id(call: Call) -> dict[str, Any]:
    """Return a schema. Since an id never changes, this needs neither the lock nor the brokers."""
    call.uses()
    return call.shown(int(call.number))


def _uses_of_id(call: Call) -> list[dict[str, Any]]:
    return [
        {"subject": subject, "version": version}
        for subject, version in call.uses()
        if call.flag("deleted") or not call.state.subjects[subject][version].is_deleted
    ]


def _subjects(call: Call) -> list[str]:
    prefix = call.query.get("subjectPrefix", "").removeprefix(":*:")
    names = (one for one in call.state.subjects if one.startswith(prefix) and call.may_see(one))
    if call.flag("deleted_only") or call.flag("deletedOnly"):
        return sorted(one for one in names if not call.state.versions(one))
    return sorted(one for one in names if call.flag("deleted") or call.state.versions(one))


def _schemas(call: Call) -> list[dict[str, Any]]:
    first = -1 if call.flag("latestOnly") else 0
    rows = (
        (subject, version)
        for subject in _subjects(call)
        for version in list(call.state.versions(subject, deleted=call.flag("deleted")))[first:]
    )
    page = call.page(rows)
    ids = (call.state.subjects[subject][version].id for subject, version in page)
    call.results.of(*(job for one in ids for job in call.conversions(one)))  # all in one round
    return [call.shown_version(*row) for row in page]


def _same_id(call: Call, parsed: Result, ids: Sequence[int]) -> int | None:
    """Return the first of these ids whose schema means the same, preferring the same spelling.

    Stored or imported schemas may have several spellings with their own ids.
    """
    stored = call.state.schemas
    for one in ids:
        is_same_text = (stored[one].digest, stored[one].text) == (parsed.digest, parsed.text)
        if is_same_text:
            return one
    for digest in (parsed.spelling_digest, parsed.digest):
        for one in ids:
            if stored[one].digest == digest:
                return one
    again = call.results.of(*(Job("parse", call.source(one)) for one in ids))
    same = (one for one, found in zip(ids, again, strict=True) if found.digest == parsed.digest)
    return next(same, None)


def _find(call: Call, parsed: Result, versions: Mapping[int, Version]) -> int | None:
    numbers = {one.id: number for number, one in versions.items()}
    schema_id = _same_id(call, parsed, list(reversed(numbers)))
    return None if schema_id is None else numbers[schema_id]


def _refuse_flaws(parsed: Result) -> None:
    if parsed.problems:
        raise sources.invalid(parsed.problems[0])


def _look_up(call: Call) -> dict[str, Any]:
    versions = call.versions()
    _, _, parsed = call.given()
    if (version := _find(call, parsed, versions)) is None:
        _refuse_flaws(parsed)
        raise ApiError(Code.NO_SCHEMA, f"Subject {call.subject!r} does not have this schema")
    return call.shown_version(call.subject, version)


def _problems(
    call: Call, new: Source, parsed: Result, numbers: list[int] | None = None
) -> list[str]:
    """Return why a schema may not follow the subject's versions at its compatibility level."""
    _refuse_flaws(parsed)
    versions = call.state.versions(call.subject)
    level = call.state.setting(call.subject, "compatibility")
    if level == "NONE":
        return []
    for number in numbers or list(reversed(versions))[: None if "TRANSITIVE" in level else 1]:
        old = call.source(versions[number].id)
        jobs = {}
        if not level.startswith("FORWARD"):
            jobs["the new schema cannot read old data"] = Job("compare", new, old)
        if not level.startswith("BACKWARD"):
            jobs["the old schema cannot read new data"] = Job("compare", old, new)
        found = []
        for what, result in zip(jobs, call.results.of(*jobs.values()), strict=True):
            found += [f"{what}: {why}" for why in result.problems]
            if result.error:
                found.append(
                    f"the schemas cannot be compared ({result.error}); if you have checked them "
                    "yourself, set the level to NONE with PUT /config/SUBJECT"
                )
        if found:
            return [f"version {number}, level {level}: {one}" for one in found[:10]]
    return []


def _test(call: Call) -> dict[str, Any]:
    is_first = call.number in {"", "latest"} and not call.state.versions(call.subject)
    numbers = None if is_first or not call.number else [call.version(deleted=False)]
    _, source, parsed = call.given()
    problems = _problems(call, source, parsed, numbers)
    return {"is_compatible": not problems, "messages": problems}


def _register(call: Call) -> object:
    state, subject = call.state, call.subject
    given, source, parsed = call.given()
    versions, has_id = state.versions(subject), (given.id or 0) > 0
    known = _find(call, parsed, versions)
    if known and not has_id:
        return call.shown_version(subject, known)
    call.rights.require(Operation.WRITE, subject)
    call.check_writable()
    if has_id != (state.setting(subject, "mode") == "IMPORT"):
        text = "An id can be given only" if has_id else "A schema needs an id"
        raise ApiError(Code.NOT_PERMITTED, f"{text} in mode IMPORT; see PUT /mode")
    version = max(state.versions(subject, deleted=True), default=0) + 1
    if given.id and has_id:
        call.rights.require(Operation.ALTER, "")
        schema_id = given.id
        if given.version and given.version > 0:
            version = given.version
        elif known and versions[known].id == schema_id:
            version = known
        if _is_imported(call, parsed, schema_id, version):
            return call.shown_version(subject, version)
    elif problems := _problems(call, source, parsed):
        text = f"The schema is incompatible with subject {subject!r}: {'; '.join(problems)}"
        raise ApiError(Code.INCOMPATIBLE, text)
    else:
        same = state.ids.get(parsed.spelling_digest) or state.ids.get(parsed.digest)
        schema_id = same or state.next_id()
    if max(version, schema_id) > MAX_ID:
        raise ApiError(Code.INVALID_VERSION, f"Ids and versions end at {MAX_ID}")
    schema = Schema(source.type, parsed.text, source.references, parsed.digest)
    new = None if schema_id in state.schemas else schema
    return Write(
        Registered(subject, version, schema_id, new), {"id": schema_id, "version": version}
    )


def _is_imported(call: Call, parsed: Result, schema_id: int, version: int) -> bool:
    """Return whether this very version exists. Raise ApiError if its id or number is taken."""
    if schema_id in call.state.schemas and _same_id(call, parsed, [schema_id]) is None:
        raise ApiError(Code.NOT_PERMITTED, f"Id {schema_id} belongs to another schema")
    existing = call.state.subjects.get(call.subject, {}).get(version)
    if existing is not None and existing.id != schema_id:
        text = f"Version {version} of subject {call.subject!r} has id {existing.id}"
        raise ApiError(Code.NOT_PERMITTED, text)
    return existing is not None and not existing.is_deleted


def _delete(call: Call) -> Write:
    call.check_writable()
    is_permanent, versions = call.flag("permanent"), call.versions(deleted=True)
    numbers = list(versions)
    if call.number:
        numbers = [call.version(deleted=is_permanent or call.number.isdecimal())]
    live = [one for one in numbers if not versions[one].is_deleted]
    what = f"Version {numbers[0]} of subject" if call.number else "Subject"
    if is_permanent and live:
        code = Code.VERSION_NOT_DELETED if call.number else Code.SUBJECT_NOT_DELETED
        raise ApiError(
            code, f"{what} {call.subject!r} must first be deleted without permanent=true"
        )
    if not (is_permanent or live):
        code = Code.VERSION_DELETED if call.number else Code.SUBJECT_DELETED
        raise ApiError(code, f"{what} {call.subject!r} is deleted; remove it with permanent=true")
    numbers = live or numbers
    own = {versions[one].id for one in numbers}
    for number in numbers:
        # A deleted schema is still served by its id, so its references must stay too.
        users = call.state.referring(call.subject, number, deleted=is_permanent)
        if ids := sorted(set(users) - own):
            text = f"Schemas {ids[:20]} refer to version {number} of subject {call.subject!r}"
            raise ApiError(Code.REFERENCED, f"{text}; delete them first")
    change = Deleted(call.subject, numbers, is_permanent)
    return Write(change, numbers[0] if call.number else numbers)


def _setting(name: Setting, call: Call) -> dict[str, str]:
    is_own = (call.subject, name) in call.state.settings
    if call.subject and not (is_own or call.flag("defaultToGlobal")):
        code = Code.NO_MODE if name == "mode" else Code.NO_COMPATIBILITY
        raise ApiError(code, f"Subject {call.subject!r} has no {name} of its own")
    key = "mode" if name == "mode" else "compatibilityLevel"
    return {key: call.state.setting(call.subject, name)}


def _set(name: Setting, call: Call) -> Write:
    code = Code.INVALID_MODE if name == "mode" else Code.INVALID_COMPATIBILITY
    try:
        given = msgspec.json.decode(call.body, type=dict[str, Any])
    except (ValueError, RecursionError) as error:
        raise ApiError(code, f"The request is malformed: {error}") from None
    if (value := str(given.pop(name, "")).upper()) not in _VALUES[name]:
        raise ApiError(code, f"The {name} must be one of {', '.join(_VALUES[name])}")
    if others := [key for key, one in given.items() if one]:
        raise ApiError(code, f"The setting {others[0]!r} is not supported")
    has_schemas = call.subject in call.state.subjects if call.subject else call.state.subjects
    is_new = value != call.state.setting(call.subject, name)
    if value == "IMPORT" and is_new and has_schemas and not call.flag("force"):
        raise ApiError(Code.NOT_PERMITTED, "There are schemas already; add force=true to import")
    return Write(Configured(call.subject, name, value), {name: value})


def _unset(name: Setting, call: Call) -> Write:
    return Write(Configured(call.subject, name, None), _setting(name, call))


_SEE, _ALTER = Operation.DESCRIBE, Operation.ALTER
ROUTES: dict[str, tuple[Operation | None, Callable[[Call], object]]] = {
    "GET ": (None, lambda _call: {}),
    "GET schemas": (None, _schemas),
    "GET schemas/types": (None, lambda _call: get_args(SchemaType)),
    "GET schemas/ids/NUMBER": (None, schema_by_id),
    "GET schemas/ids/NUMBER/schema": (None, lambda call: schema_by_id(call)["schema"]),
    "GET schemas/ids/NUMBER/versions": (None, lambda call: call.page(_uses_of_id(call))),
    "GET schemas/ids/NUMBER/subjects": (
        None,
        lambda call: call.page(dict.fromkeys(one["subject"] for one in _uses_of_id(call))),
    ),
    "GET subjects": (None, lambda call: call.page(_subjects(call))),
    "POST subjects/SUBJECT": (_SEE, _look_up),
    "DELETE subjects/SUBJECT": (Operation.DELETE, _delete),
    "GET subjects/SUBJECT/versions": (_SEE, lambda call: call.page(call.versions())),
    "POST subjects/SUBJECT/versions": (_SEE, _register),
    "GET subjects/SUBJECT/versions/NUMBER": (
        _SEE,
        lambda call: call.shown_version(call.subject, call.version()),
    ),
    "GET subjects/SUBJECT/versions/NUMBER/schema": (
        _SEE,
        lambda call: call.shown_version(call.subject, call.version())["schema"],
    ),
    "GET subjects/SUBJECT/versions/NUMBER/referencedby": (
        _SEE,
        lambda call: call.page(call.state.referring(call.subject, call.version())),
    ),
    "DELETE subjects/SUBJECT/versions/NUMBER": (Operation.DELETE, _delete),
    "POST compatibility/subjects/SUBJECT/versions": (_SEE, _test),
    "POST compatibility/subjects/SUBJECT/versions/NUMBER": (_SEE, _test),
    **{
        f"{method} {'mode' if name == 'mode' else 'config'}{tail}": (need, partial(handle, name))
        for name in _VALUES
        for tail, read in (("", None), ("/SUBJECT", _SEE))
        for method, need, handle in (
            ("GET", read, _setting),
            ("PUT", _ALTER, _set),
            ("DELETE", _ALTER, _unset),
        )
    },
}
"""The right that each route needs on its subject, or else on the cluster, and its operation."""
