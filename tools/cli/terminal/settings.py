"""Show the settings of topics and groups, with units that the commands also accept."""

from collections.abc import Collection, Mapping

from ringlog.client.runtime.units import DURATION, SIZE, quantity_of
from ringlog.tools.cli.output import counted
from ringlog.tools.cli.terminal import layout

_UNITS = {
    DURATION.name: ("d", "h", "m", "s", "ms"),
    SIZE.name: ("TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB", "kB", "B"),
}
_LARGEST = 2**63 - 1


def with_unit(name: str, value: object) -> str:
    """Return a setting's value in the largest unit that is exact: `7d` for 604800000 ms."""
    text = str(value)
    quantity = quantity_of(name)
    if text == "-1" and name.startswith("retention."):
        return "-1 (unlimited)"
    if quantity is None or quantity.name not in _UNITS or not text.isdecimal() or text == "0":
        return text or "(empty)"
    if int(text) == _LARGEST:
        return f"{text} (unlimited)"
    unit = next(
        one for one in _UNITS[quantity.name] if int(text) % quantity.units[one.lower()] == 0
    )
    return f"{int(text) // quantity.units[unit.lower()]}{unit}"


def print_settings(
    settings: Mapping[str, object], changed: Collection[str], *, show_all: bool
) -> None:
    """Print the changed settings, and the others only if `show_all` is set."""
    rows = [(name, with_unit(name, value)) for name, value in sorted(settings.items())]
    if show_all:
        marked = [(name, text, "" if name in changed else "yes") for name, text in rows]
        layout.print_table(("setting", "value", "default"), marked)
        return
    shown = [(name, text) for name, text in rows if name in changed]
    if shown:
        layout.print_table(("changed setting", "value"), shown)
    layout.start_section()
    layout.print_text(f"--all also shows {counted(len(rows) - len(shown), 'default setting')}")
