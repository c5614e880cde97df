"""`ringlog completion`: print the script that makes a shell complete commands and options."""

import click

from ringlog.client.errors import InvalidArgument


@click.command(name="completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def command(context: click.Context, shell: str) -> None:
    """Print the completion script for bash, zsh or fish.

    It completes the names of commands, options, files and contexts, and never contacts a broker.

    Example: eval "$(ringlog completion bash)"
    """
    from click.shell_completion import get_completion_class  # every command imports this module

    kind = get_completion_class(shell)
    assert kind is not None
    script = kind(context.find_root().command, {}, "ringlog", "_RINGLOG_COMPLETE").source()
    click.echo(script.rstrip("\n"))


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
