"""Keep the type of a folder's field, such as `store=7/`, from one run of a job to the next."""

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

from ringlog.client.jobs.positions import Position, file_state
from ringlog.services.files.folders import InputFile, inferred_type, texts_of


def earlier_types(positions: Mapping[str, Position]) -> dict[str, str]:
    """Return the type with which each field was last sent."""
    states = [file_state(part, one) for part, one in positions.items() if one.records]
    texts = defaultdict(set)
    types: dict[str, str] = {}
    for state in sorted(states, key=lambda one: one.modified_ns):
        types |= state.types
        if state.options is None:  # release 0.6.0 stored no types, so infer them as it did
            for name, text in texts_of(Path(state.name)).items():
                if text is not None:
                    texts[name].add(text)
    return {name: inferred_type(found, pads=True) for name, found in texts.items()} | types


def type_warnings(files: list[InputFile]) -> list[str]:
    """Name the folders whose value does not fit the earlier type."""
    warnings = (
        f"the folder {name}={field.text} gives a string, but this job sends {name!r} as "
        f"{field.kind}; to send strings for all folders, add --column-type {name}=string"
        for file in files
        for name, field in file.fields.items()
        if not field.fits
    )
    return list(dict.fromkeys(warnings))
