"""`ringlog completion`: print the script that makes a shell complete commands and options."""

import click
from click.shell_completion import get_completion_class


@click.command(name="completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def command(context: click.Context, shell: str) -> None:
    """Print the completion script for bash, zsh or fish.

    It completes the names of commands, options, files and contexts, and never contacts a broker.

    Example: eval "$(ringlog completion bash)"
    """
    kind = get_completion_class(shell)
    assert kind is not None
    script = kind(context.find_root().command, {}, "ringlog", "_RINGLOG_COMPLETE").source()
    click.echo(script.rstrip("\n"))
