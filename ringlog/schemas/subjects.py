"""Chooses the schema that a type is written with, changing its subject as little as possible."""

from ringlog.schemas.encoding import JSON_TYPE, TIMES, TIMESTAMPS, kind_of
from ringlog.schemas.graph import (
    INNER,
    NAMED,
    Node,
    branches,
    document,
    named_types,
    names_of,
    versions_of,
)
from ringlog.schemas.registry import SchemaRefused, SchemaRegistry

_ALSO_FITS = {
    "long": ("int",),
    "double": ("float",),
    "bytes": ("fixed",),
    "string": ("uuid", "decimal", *TIMES),
    "uuid": ("string",),
    "enum": ("string",),  # a stored schema may have a string in its place
    "timestamp-micros": tuple(TIMESTAMPS),
}
"""For a derived kind, the others that the same Python type stands for."""
_INCOMPATIBLE = 409

_Seen = set[tuple[int, int]]


def choose(registry: SchemaRegistry, subject: str, derived: Node) -> tuple[int, Node]:
    """Return the type's own version, or else the newest that fits, or else register one."""
    own = document(derived, set())
    latest = None
    fitting = None
    for number, node in versions_of(registry, subject):
        if document(node, set()) == own:
            return number, node
        if fitting is None and _fits(node, derived, set()):
            fitting = (number, node)
        latest = latest or node
    if fitting is not None:
        return fitting
    if latest is not None:
        derived = _inherit(latest, derived, set())
        _share_namespace(derived)
    return registry.register(subject, document(derived, set())), derived


def _counterpart(branch: Node, old: Node, new: Node) -> Node | None:
    """Return the branch of `old` that stands for a branch of `new`."""
    for kind in (kind_of(branch), *_ALSO_FITS.get(kind_of(branch), ())):
        found = [one for one in branches(old) if kind_of(one) == kind]
        rivals = [one for one in branches(new) if kind_of(one) == kind and one is not branch]
        if kind in NAMED and "name" in branch and (rivals or len(found) > 1):
            found = [one for one in found if names_of(one) & names_of(branch)]
        elif rivals:
            continue
        if found:
            return found[0]
    return None


def _is_union_as_json(old: Node, new: Node) -> bool:
    """A stored schema may have JSON text in the place of a union with tagged structs."""
    has_records = isinstance(new, list) and any(one["type"] == "record" for one in new)
    return has_records and isinstance(old, dict) and kind_of(old) == JSON_TYPE


def _fits(old: Node, new: Node, seen: _Seen) -> bool:
    """Return whether a type, whose schema is `new`, can both write and read `old`."""
    if _is_union_as_json(old, new):
        return True
    pairs = [(_counterpart(one, old, new), one) for one in branches(new)]
    if {id(one) for one, _ in pairs} != set(map(id, branches(old))):
        return False
    return all(_branch_fits(theirs, ours, seen) for theirs, ours in pairs)


def _branch_fits(old: Node, new: Node, seen: _Seen) -> bool:
    if key := INNER.get(old["type"]):
        return _fits(old[key], new[key], seen)
    if old["type"] == "enum":
        return set(old["symbols"]) == set(new["symbols"])
    if old["type"] != "record" or (id(old), id(new)) in seen:
        return True
    seen.add((id(old), id(new)))
    others = {one["name"]: one for one in old["fields"]}
    for field in new["fields"]:
        theirs = others.pop(field["name"], None)
        if theirs is None or not _fits(theirs["type"], field["type"], seen):
            return False
    return all("default" in one for one in others.values())


def _inherit(old: Node, new: Node, seen: set[int]) -> Node:
    """Return `new` with the names and types of `old` where they fit. Its named types change."""
    if _is_union_as_json(old, new):
        return old
    pairs = [(_counterpart(one, old, new), one) for one in branches(new)]
    for lost in (one for one in branches(old) if all(one is not kept for kept, _ in pairs)):
        for _, ours in pairs:
            _check_meaning(lost, ours)
    result = [_inherit_branch(theirs, ours, seen) if theirs else ours for theirs, ours in pairs]
    return result if isinstance(new, list) else result[0]


def _check_meaning(old: Node, new: Node) -> None:
    """Refuse a change that a registry allows only because it ignores logical types."""
    is_number = old["type"] in {"int", "long"} and new["type"] in {"int", "long"}
    is_text = {old["type"], new["type"]} <= {"string", "bytes"}
    if (is_number and "logicalType" in new) or (is_text and kind_of(old) == JSON_TYPE):
        error = SchemaRefused(
            f"the type is incompatible: old {kind_of(old)} values cannot be read as {kind_of(new)}",
            hint="give the changed field a new name, or register the new schema yourself",
        )
        error.error_code = _INCOMPATIBLE
        raise error


def _inherit_branch(old: Node, new: Node, seen: set[int]) -> Node:
    if key := INNER.get(old["type"]):
        return old | {key: _inherit(old[key], new[key], seen)}
    if old["type"] not in {"record", "enum"}:
        return old
    if id(new) in seen:
        return new
    fields = {one["name"]: one for one in old.get("fields", ())}
    shared = [one for one in new.get("fields", ()) if one["name"] in fields]
    if id(old) not in seen and (shared or old["type"] == "enum" or names_of(old) & names_of(new)):
        new |= {key: old[key] for key in ("name", "aliases", "doc") if key in old}
    seen |= {id(old), id(new)}
    if old.get("default") in new.get("symbols", ()):
        new["default"] = old["default"]
    for field in shared:
        _inherit_field(fields[field["name"]], field, seen)
    return new


def _inherit_field(old: Node, new: Node, seen: set[int]) -> None:
    if "default" not in new and isinstance(union := new["type"], list):
        # The subject's default stays valid only while its branch comes first.
        leading = branches(old["type"])[0]
        new["type"] = sorted(
            union, key=lambda b: _counterpart(b, old["type"], union) is not leading
        )
    derived = kind_of(branches(new["type"])[0])
    new["type"] = _inherit(old["type"], new["type"], seen)
    first = kind_of(branches(new["type"])[0])
    if first not in {derived, "int", "float", "string"}:
        new.pop("default", None)  # it is in the form of another type
    keeps_default = first == kind_of(branches(old["type"])[0]) and first not in {"record", "enum"}
    for key, value in old.items():
        if key != "default" or keeps_default:
            new.setdefault(key, value)


def _share_namespace(node: Node) -> None:
    """Put new types into the subject's namespace, from which one without any cannot be named."""
    types = list(named_types(node, set()))
    if namespace := types and types[0]["name"].rpartition(".")[0]:
        for one in types:
            if "." not in one["name"]:
                one["name"] = f"{namespace}.{one['name']}"
