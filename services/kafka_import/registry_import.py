"""Copies one schema registry into another with its ids, through their REST APIs."""

from collections.abc import Iterator
from contextlib import contextmanager
from graphlib import TopologicalSorter
from typing import Any

from ringlog.archive.target import ImportRefused
from ringlog.schemas import SchemaRefused, SchemaRegistry

_DELETED = "deleted=true"
"""Records may still use a version that was deleted."""
_CONTENT = ("schema", "schemaType", "references", "metadata", "ruleSet")
_HINT = "import into a cluster without these schemas, or keep the source's registry and use "
_HINT += "--without-schemas"

_Key = tuple[str, int]
"""A subject and a version."""


class RegistryImport:
    """The source is only read. Each copy adds what the target lacks."""

    def __init__(self, source: SchemaRegistry, target: SchemaRegistry | None) -> None:
        """`target` is None in a dry run, if the cluster has no schemas yet."""
        self._source = source
        self._target = target
        self._versions: dict[_Key, dict[str, Any]] = {}

    def conflicts(self) -> list[str]:
        """Read the source, and return the ids and versions that the target uses differently."""
        self._versions = {
            (subject, n): self._source.call(
                "GET", "subjects", subject, "versions", n, query=_DELETED
            )
            for subject in self._source.call("GET", "subjects", query=_DELETED)
            for n in self._source.call("GET", "subjects", subject, "versions", query=_DELETED)
        }
        if (target := self._target) is None:
            return []
        return [why for one in self._versions.values() if (why := _conflict(target, one))]

    def copy(self) -> int:
        """Copy versions and compatibility levels, and count the versions. Raises ImportRefused."""
        if conflicts := self.conflicts():
            raise ImportRefused("; ".join(conflicts[:10]), hint=_HINT)
        target = self._target
        assert target is not None
        if not target.call("GET", "subjects", query=_DELETED):
            self._copy_level(target)
        uses = {
            key: [(other["subject"], other["version"]) for other in one.get("references") or ()]
            for key, one in self._versions.items()
        }
        order = [key for key in TopologicalSorter(uses).static_order() if key in self._versions]
        for key in order:
            self._copy_version(target, key)
        subjects = dict.fromkeys(subject for subject, _ in order)
        deleted = set()
        for subject in subjects:
            # This also ends the IMPORT mode that a killed run has left.
            if _find(target, "GET", "mode", subject) == {"mode": "IMPORT"}:
                target.call("DELETE", "mode", subject)
            self._copy_level(target, subject)
            deleted |= _live(target, subject) - _live(self._source, subject)
        for subject, version in reversed(order):
            if (subject, version) in deleted:
                target.call("DELETE", "subjects", subject, "versions", version)
        return len(order)

    def _copy_version(self, target: SchemaRegistry, key: _Key) -> None:
        subject, version = key
        if _find(target, "GET", "subjects", subject, "versions", version):
            return
        given = self._versions[key]
        body = _content(given) | {"id": given["id"], "version": version}
        with _naming(f"version {version} of subject {subject!r}"):
            target.call("PUT", "mode", subject, query="force=true", body={"mode": "IMPORT"})
            try:
                target.call("POST", "subjects", subject, "versions", body=body)
            finally:
                target.call("DELETE", "mode", subject)

    def _copy_level(self, target: SchemaRegistry, *subject: str) -> None:
        ours, theirs = (
            (_find(one, "GET", "config", *subject) or {}).get("compatibilityLevel")
            for one in (self._source, target)
        )
        if ours and ours != theirs:
            target.call("PUT", "config", *subject, body={"compatibility": ours})


def _conflict(target: SchemaRegistry, given: dict[str, Any]) -> str:
    number = given["id"]
    what = f"version {given['version']} of subject {given['subject']!r} has schema id {number}"
    found = _find(target, "GET", "subjects", given["subject"], "versions", given["version"])
    if found and found["id"] != number:
        return f"{what}, but id {found['id']} on the target"
    uses = _find(target, "GET", "schemas", "ids", number, "versions")
    if not uses or (found and _content(found) == _content(given)):
        return ""
    # The target compares the meaning, since it may store another spelling.
    subject = uses[0]["subject"]
    with _naming(what):
        same = _find(target, "POST", "subjects", subject, body=_content(given))
    if same and same["id"] == number:
        return ""
    return f"{what}, which on the target is another schema, of subject {subject!r}"


def _content(version: dict[str, Any]) -> dict[str, Any]:
    return {name: version[name] for name in _CONTENT if version.get(name)}


def _live(registry: SchemaRegistry, subject: str) -> set[_Key]:
    numbers = _find(registry, "GET", "subjects", subject, "versions", query="")
    return {(subject, one) for one in numbers or ()}


def _find(
    registry: SchemaRegistry, method: str, *path: object, query: str = _DELETED, body: object = None
) -> Any:  # noqa: ANN401 parsed JSON
    """Return the answer, or None if there is no such thing."""
    try:
        return registry.call(method, *path, query=query, body=body)
    except SchemaRefused as error:
        if str(error.error_code).startswith("404"):
            return None
        raise


@contextmanager
def _naming(what: str) -> Iterator[None]:
    try:
        yield
    except SchemaRefused as error:
        raise ImportRefused(f"{what}: {error.cause}", hint=_HINT) from error
