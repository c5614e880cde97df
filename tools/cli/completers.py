"""What a shell completes besides commands and options: paths, and the names of contexts."""

import click

from ringlog.client.errors import InvalidArgument


def complete_paths(parent: click.Command) -> None:
    """Make a shell complete every option that the help shows with FILE or DIR."""
    for option in parent.params:
        if option.metavar in {"FILE", "DIR"} and option.type is click.STRING:
            option.type = click.Path(readable=False)  # it checks nothing
    for child in parent.commands.values() if isinstance(parent, click.Group) else ():
        complete_paths(child)


def context_names(_context: click.Context, _option: click.Parameter, start: str) -> list[str]:
    """Complete the name of a context."""
    from ringlog.tools.cli.contexts.file import load

    try:
        return [name for name in load() if name.startswith(start)]
    except InvalidArgument:
        return []  # the command itself reports a damaged file
