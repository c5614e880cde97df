"""`ringlog outbox`, for applications that use SQLAlchemy."""

import inspect
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from ringlog.client.errors import InvalidArgument
from ringlog.tools.cli.options import Brokers, bootstrap_option, json_option, require_extra
from ringlog.tools.cli.outbox.backlog import discard_row, show_status
from ringlog.tools.cli.outbox.process import HELP, serve, show_log

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from ringlog._outbox.database import Database


_ENGINE_HINT = (
    "name an engine or a function that returns it, such as shop:engine for shop.py in the current "
    "directory"
)


@click.group("outbox")
def command() -> None:
    """Publish the records that applications commit to their database."""


def _database_options[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Add the options that choose the outbox."""
    function = click.option("--schema", metavar="NAME", help=HELP["schema"])(function)
    function = click.option(
        "--engine",
        metavar="MODULE:NAME",
        help="The application's engine, or a function that returns it, instead of a URL.",
    )(function)
    return click.option(
        "--database-url",
        envvar="DATABASE_URL",
        metavar="URL",
        help="A SQLAlchemy URL. Default: $DATABASE_URL, which keeps a password off the command "
        "line.",
    )(function)


def _open(database_url: str | None, engine: str | None, schema: str | None) -> closing[Database]:
    source = click.get_current_context().get_parameter_source("database_url")
    if engine is not None and source is ParameterSource.COMMANDLINE:
        raise click.UsageError("pass either --database-url or --engine")
    if engine is None and database_url is None:
        raise click.UsageError("pass --database-url or --engine, or set DATABASE_URL")
    require_extra("the outbox", "sqlalchemy", "sqlalchemy")
    from ringlog.sqlalchemy.database import EngineDatabase, UrlDatabase

    if engine is not None:
        return closing(EngineDatabase(_load_engine(engine), schema))
    return closing(UrlDatabase(database_url or "", schema))


def _load_engine(target: str) -> Engine:
    from sqlalchemy import Engine

    from ringlog.tools.cli.worker.function import import_object

    if not all(part.isidentifier() for part in target.replace(":", ".", 1).split(".")):
        # It may be a URL with a password, so it is not repeated.
        raise InvalidArgument("--engine does not have the form MODULE:NAME", hint=_ENGINE_HINT)
    try:
        found = import_object(target)
    except InvalidArgument as error:
        cause = error.cause.replace("MODULE:FUNCTION", "MODULE:NAME")
        raise InvalidArgument(f"--engine: {cause}", hint=_ENGINE_HINT) from error
    if inspect.isroutine(inspect.unwrap(found) if callable(found) else found):
        found = found()  # type: ignore[operator]  # a routine is callable
    engine = getattr(found, "sync_engine", found)
    if not isinstance(engine, Engine):
        raise InvalidArgument(
            f"--engine {target} is a {type(found).__name__}, not an Engine or an AsyncEngine",
            hint=_ENGINE_HINT,
        )
    return engine


@command.command("relay")
@_database_options
@click.option("--name", help=HELP["name"])
@click.option("--redundant", is_flag=True, help=HELP["redundant"])
@click.option("--until-end", is_flag=True, help=HELP["until_end"])
@click.option("--metrics-listen", metavar="HOST:PORT", help=HELP["metrics_listen"])
@click.option(
    "--standby-servers", cls=Brokers, metavar="HOST:PORT,...", help=HELP["standby_servers"]
)
@bootstrap_option
def relay(
    *,
    database_url: str | None,
    engine: str | None,
    schema: str | None,
    name: str | None,
    redundant: bool,
    until_end: bool,
    metrics_listen: str | None,
    standby_servers: str | None,
    bootstrap_servers: str | None,
) -> None:
    """Deliver the rows of a database's outbox, each exactly once.

    The relay waits out outages of the cluster and the database. Without --redundant, a newer relay
    of the same outbox takes over, and the older one exits with an error. After SIGTERM or Ctrl-C,
    the exit code is 0.

    \b
    Example:
      ringlog outbox relay --name shop --redundant --engine shop:engine
    """  # noqa: D301 click needs the \b
    from ringlog._outbox.relay import Relay

    with _open(database_url, engine, schema) as database:
        show_log()  # after the application's module, which may set up logging
        running = Relay(
            database,
            name,
            bootstrap_servers=bootstrap_servers,
            standby_servers=standby_servers,
            redundant=redundant,
        )
        serve(running, metrics_listen, until_end=until_end)


@command.command("status")
@_database_options
@json_option
def status(
    *, database_url: str | None, engine: str | None, schema: str | None, as_json: bool
) -> None:
    """Show each topic's waiting rows, and the age of its oldest row.

    \b
    Example:
      ringlog outbox status --database-url postgresql+psycopg://localhost/shop
    """  # noqa: D301 click needs the \b
    with _open(database_url, engine, schema) as database:
        show_status(database, as_json=as_json)


@command.command("discard")
@click.argument("row_id", metavar="ID", type=int)
@_database_options
@json_option
def discard(
    *, row_id: int, database_url: str | None, engine: str | None, schema: str | None, as_json: bool
) -> None:
    """Print a row of the outbox, and then delete it.

    This is for a row that the cluster refuses. The relay's log and `ringlog outbox status` show its
    id. The topic's later rows are then sent.

    \b
    Example:
      ringlog outbox discard 17 --json >> discarded.jsonl
    """  # noqa: D301 click needs the \b
    with _open(database_url, engine, schema) as database:
        discard_row(database, row_id, as_json=as_json)
