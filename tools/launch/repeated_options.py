"""Options that select things, and so must not silently drop a value when they are repeated.

click keeps only the last value, which is right for a setting. Pass one of these classes as `cls`
to give the command a single value that stands for all of them.
"""

import re
from collections.abc import Mapping
from typing import Any

import click


class _Combined(click.Option):
    def combine(self, values: list[str]) -> str:
        """Return one value for several different ones. Raises ValueError."""
        raise NotImplementedError

    def combine_with(self, values: list[str], _options: Mapping[str, Any]) -> str:
        """Like `combine`, for a class that needs the command's other options, as typed."""
        return self.combine(values)

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:  # noqa: ANN401 private in click
        del ctx
        parser.add_option(obj=self, opts=self.opts, dest=self.name, action="append")

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        name = self.name or ""
        if name in opts:
            values = list(dict.fromkeys(reversed(opts[name])))[::-1]  # the last one stays last
            is_single = len(values) == 1 or ctx.resilient_parsing
            try:
                opts = {**opts, name: values[-1] if is_single else self.combine_with(values, opts)}
            except ValueError as error:
                raise click.BadParameter(str(error), ctx, self) from None
        return super().handle_parse_result(ctx, opts, args)


class CommaList(_Combined):
    """A list with commas."""

    def combine(self, values: list[str]) -> str:
        """Join the lists."""
        return ",".join(filter(None, values))


class LastServers(_Combined):
    """Addresses of ZooKeeper or Kafka, where nothing shows that two values are one cluster."""

    def combine(self, values: list[str]) -> str:
        """Return the last, with a warning."""
        click.echo(f"warning: {only_last_servers(self.opts[0], values)}", err=True)
        return values[-1]


def only_last_servers(option: str, values: list[str]) -> str:
    """Return the warning that earlier addresses are dropped."""
    return (
        f"{option} is repeated; only {values[-1]!r} is used, because the others may be in "
        f"another cluster. To list servers of one cluster, write {option} a,b"
    )


class AnyPattern(_Combined):
    """A regular expression."""

    def combine(self, values: list[str]) -> str:
        """Return a pattern that matches what any of them matches."""
        groups = 0
        for value in values:
            if groups and re.search(r"\\[1-9]|\(\?\(\d", value):
                raise ValueError(f"{value!r} refers to a group by its number; name the group.")
            try:
                groups += re.compile(value).groups
            except (re.error, OverflowError, RecursionError) as error:
                raise ValueError(f"{value!r} is not a regular expression: {error}") from None
        patterns = " or ".join(map(repr, values))
        click.echo(f"{self.opts[0]} is repeated; selecting what matches {patterns}", err=True)
        # Flags such as (?i) must apply only to their own pattern.
        return "|".join(re.sub(r"(?s)^\(\?([a-z]+)\)(.*)", r"(?\1:\2)", one) for one in values)


class LastOne(_Combined):
    """Something that a command takes only one of, such as a file of settings."""

    def combine(self, values: list[str]) -> str:
        """Return the last, with a warning."""
        click.echo(f"warning: {self.opts[0]} is repeated; only {values[-1]!r} is read", err=True)
        return values[-1]


class OnlyOne(_Combined):
    """Something for which an answer about the last value would be taken to cover them all."""

    def combine(self, values: list[str]) -> str:
        """Refuse them."""
        raise ValueError(f"it is repeated ({', '.join(values)}); give one at a time.")
