"""Show the settings of topics and groups, with units that the commands also accept."""

from collections.abc import Collection, Mapping

from ringlog.client.runtime.units import with_unit
from ringlog.tools.cli.output import counted
from ringlog.tools.cli.terminal import layout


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
