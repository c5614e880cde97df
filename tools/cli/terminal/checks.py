"""The screen of `ringlog doctor`: the verdict, and then only what needs attention."""

from collections import defaultdict
from collections.abc import Sequence

from ringlog.storage.suggestions import for_named_cluster
from ringlog.tools.cli.diagnosis.doctor_checks import Check, Level
from ringlog.tools.cli.output import counted
from ringlog.tools.cli.terminal import layout

_WORST_FIRST = (Level.DAMAGE, Level.WRONG, Level.NOTE, Level.OK)


def print_checks(checks: Sequence[Check], footer: str, *, show_all: bool) -> None:
    """Print the problems and notes. A result that several brokers share is printed once."""
    levels = [check.level for check in checks]
    problems = levels.count(Level.DAMAGE) + levels.count(Level.WRONG)
    verdict = counted(problems, "problem") if problems else "no problems"
    if notes := levels.count(Level.NOTE):
        verdict += f", {counted(notes, 'note')}"
    layout.print_heading(f"{verdict}; {counted(levels.count(Level.OK), 'check')} passed")
    places = defaultdict[tuple[Level, str, str], list[str]](list)
    for check in sorted(checks, key=lambda one: _WORST_FIRST.index(one.level)):
        if check.level is not Level.OK:
            places[check.level, check.what, check.text].append(check.where)
    for (level, what, text), addresses in places.items():
        where = ", ".join(filter(None, addresses))
        layout.print_heading(f"{level}: {what} at {where}" if where else f"{level}: {what}")
        layout.print_text(for_named_cluster(text), indent="  ")
    if show_all:
        passed = [(one.where, one.what, one.text) for one in checks if one.level is Level.OK]
        layout.print_table(("address", "passed", "details"), passed)
    layout.start_section()
    layout.print_text(footer)
