"""The question that a context with `confirm = true` puts before a destructive command.

Only the context decides that. A terminal does not, because a script that is started from a
terminal has one too.
"""

from collections.abc import Callable, Iterable

import click

from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import named_context
from ringlog.tools.cli.output import is_confirmed, say, say_paragraph

_YES = "ringlog.yes"


def yes_option[**P, R](command: Callable[P, R]) -> Callable[P, R]:
    """Add `--yes` to a command that asks only through `confirm`."""

    def store(context: click.Context, _option: click.Parameter, yes: object) -> None:
        context.meta[_YES] = yes

    return click.option(
        "--yes",
        is_flag=True,
        expose_value=False,
        callback=store,
        help="Do not ask, even if the context demands confirmation.",
    )(command)


def must_confirm() -> bool:
    """Return True if the running command has to ask before it destroys something."""
    context = named_context()
    has_yes = click.get_current_context().meta.get(_YES)
    return context is not None and context.confirm and not has_yes


def confirm(question: str, dry_run: Callable[[], Iterable[str]] = tuple) -> None:
    """If the context demands it, show the dry run and ask. Any answer but yes ends the command."""
    if not must_confirm():
        return
    for line in dry_run():
        say_paragraph(line)
    if not is_confirmed(question):
        say("nothing was changed")
        raise click.exceptions.Exit(Exit.FAILED)
