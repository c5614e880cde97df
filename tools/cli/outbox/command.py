"""`ringlog outbox relay`, for applications that use SQLAlchemy."""

from contextlib import closing

import click

from ringlog.tools.cli.options import Brokers, bootstrap_option, require_extra
from ringlog.tools.cli.outbox.process import HELP, serve, show_log


@click.group("outbox")
def command() -> None:
    """Publish the records that applications commit to their database."""


@command.command("relay")
@click.option(
    "--database-url",
    required=True,
    envvar="DATABASE_URL",
    metavar="URL",
    help="A SQLAlchemy URL. Default: $DATABASE_URL, which keeps a password off the command line.",
)
@click.option("--name", help=HELP["name"])
@click.option("--until-end", is_flag=True, help=HELP["until_end"])
@click.option("--metrics-listen", metavar="HOST:PORT", help=HELP["metrics_listen"])
@click.option(
    "--standby-servers", cls=Brokers, metavar="HOST:PORT,...", help=HELP["standby_servers"]
)
@bootstrap_option
def relay(
    *,
    database_url: str,
    name: str | None,
    until_end: bool,
    metrics_listen: str | None,
    standby_servers: str | None,
    bootstrap_servers: str | None,
) -> None:
    """Deliver the rows of a database's outbox, each exactly once.

    The relay waits out outages of the cluster and the database. A newer relay of the same outbox
    takes over, and the older one exits with an error. After SIGTERM or Ctrl-C, the exit code is 0.

    \b
    Example:
      ringlog outbox relay --name shop --database-url postgresql+psycopg://localhost/shop
    """  # noqa: D301 click needs the \b
    require_extra("the relay", "sqlalchemy", "sqlalchemy")
    from ringlog._outbox.relay import Relay
    from ringlog.sqlalchemy.database import UrlDatabase

    show_log()
    with closing(UrlDatabase(database_url)) as database:
        running = Relay(
            database, name, bootstrap_servers=bootstrap_servers, standby_servers=standby_servers
        )
        serve(running, metrics_listen, until_end=until_end)
