"""Options that select things, and so must not drop a value when they are repeated.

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
    """A list with commas, such as of addresses."""

    def combine(self, values: list[str]) -> str:
        """Join the lists."""
        return ",".join(filter(None, values))


class KafkaServers(CommaList):
    """Addresses of Kafka brokers."""

    def combine(self, values: list[str]) -> str:
        """Join the lists, with a warning."""
        return _unchecked(self, super().combine(values))


def _unchecked(option: click.Option, servers: str) -> str:
    """Warn a user who meant to override the first value, since any of them may now be reached."""
    text = f"{option.opts[0]} is repeated; using {servers!r}, which must be one cluster"
    click.echo(f"warning: {text}", err=True)
    return servers


def _last(option: click.Option, values: list[str]) -> str:
    click.echo(f"warning: {option.opts[0]} is repeated; only {values[-1]!r} is read", err=True)
    return values[-1]


class ZooKeeperHosts(_Combined):
    """`HOST:PORT,...[/CHROOT]`."""

    def combine(self, values: list[str]) -> str:
        """Join the hosts, and put their common chroot at the end."""
        if "none" in values:
            return values[-1]  # it turns a mirror's arbiter off, as a setting would
        parts = [value.partition("/") for value in values]
        chroots = sorted({f"/{chroot}" for _, _, chroot in parts if chroot})
        if len(chroots) > 1:
            return _last(self, values)  # they name different clusters
        joined = ",".join(hosts for hosts, _, _ in parts if hosts)
        return _unchecked(self, joined + "".join(chroots))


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
        # Flags such as (?i) must apply only to their own pattern.
        return "|".join(re.sub(r"(?s)^\(\?([a-z]+)\)(.*)", r"(?\1:\2)", one) for one in values)


class OnlyOne(_Combined):
    """The subject of a safety check, whose exit code 0 would be taken to cover every value."""

    def combine(self, values: list[str]) -> str:
        """Refuse them."""
        raise ValueError(f"the command takes one, not {' and '.join(values)}; run it for each.")


class LastOne(_Combined):
    """Something that a command takes only one of, such as a file of settings or a broker id."""

    def combine(self, values: list[str]) -> str:
        """Return the last, with a warning."""
        return _last(self, values)
