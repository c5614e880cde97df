"""What the names of files say about log rotation. This module does no I/O.

A name is a path below the job's folder. Rotation adds a counter or a date to a log's *base* name,
as in `app.log.1` or `app-20240304.log`, and compression adds a suffix of its own.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath

from ringlog.services.files.folders import ROTATION_SUFFIX, natural_order, uncompressed

_COUNTER = re.compile(r"\.(0|[1-9][0-9]{0,2})")


def bases(name: str) -> list[str]:
    """Return the names that this one may have been rotated from, the longest first."""
    plain = uncompressed(name)
    found = list(_without_number(plain))
    if not found and (extension := PurePosixPath(plain).suffix):
        found = [stem + extension for stem in _without_number(plain.removesuffix(extension))]
    return found


def _without_number(name: str) -> Iterator[str]:
    if suffix := ROTATION_SUFFIX.search(name):
        for cut in reversed(range(suffix.start(), len(name))):
            if ROTATION_SUFFIX.match(name, cut):
                yield name[:cut]


def counter(name: str, base: str) -> int | None:
    """Return how often a log was rotated, or None if its name has a date instead."""
    plain = uncompressed(name).rpartition("/")[2]
    base = base.rpartition("/")[2]
    stem = base if plain.startswith(base) else base.rpartition(".")[0]
    found = _COUNTER.fullmatch(plain.removeprefix(stem).removesuffix(base[len(stem) :]))
    return None if found is None else int(found[1])


def shows_rotation(name: str, base: str) -> bool:
    """Return False for a name such as `sales-2024.csv`, which people give to files too."""
    is_added_at_end = PurePosixPath(base).name in name
    return is_added_at_end or base.endswith(".log") or counter(name, base) is not None


def fields_of(name: str) -> list[str]:
    """Return the `name=value` folders. Equal rows below different ones are different records."""
    return [folder for folder in name.split("/")[:-1] if "=" in folder]


def shortened(name: str) -> Iterator[str]:
    """Yield the name without its first folders, and without its last ones."""
    *folders, last = name.split("/")
    for count in range(1, len(folders) + 1):
        for kept in (folders[count:], folders[:-count]):
            shorter = "/".join([*kept, last])
            if fields_of(shorter) == fields_of(name):
                yield shorter


def logs_of(names: list[str], known: set[str]) -> dict[str, str]:
    """Return the base name of each file that is a rotated log.

    A number alone does not show a rotation, so the base must be `known` or end in `.log`.
    """
    logs = {}
    for name in names:
        own = bases(name)
        above = [shorter for base in own for shorter in shortened(base)]  # logrotate's `olddir`
        found = [base for base in own + above if base in known]
        found += [base for base in own if base.endswith(".log") and name.startswith(base)]
        if found:
            logs[name] = found[0]
    return logs


def oldest_first(modified_ns: Mapping[str, int], logs: Mapping[str, str]) -> list[str]:
    """Sort the files of each log by age. Other files keep their order.

    Names decide where they can, because a copied folder loses its times. A number before the
    extension may count up or down, so there the times decide.
    """
    groups = defaultdict(list)
    for name in modified_ns:
        groups[logs.get(name, name)].append(name)
    ordered = []
    for base, names in groups.items():
        if len(names) > 1:
            names.sort(key=natural_order)
            names.sort(key=lambda name: (name == base, -(counter(name, base) or 0)))
            if not all(PurePosixPath(base).name in name for name in names):
                names.sort(key=modified_ns.__getitem__)
        ordered += names
    return ordered
