"""`ringlog console`: serve the web console."""

import logging
from contextlib import closing
from typing import Any

import click
from click.core import ParameterSource

from ringlog.services.console.clients import Clients
from ringlog.tools.cli.options import bootstrap_option, require_extra, schema_registry_option
from ringlog.tools.cli.output import without_warnings
from ringlog.tools.cli.serving import Listening, listen_options
from ringlog.tools.cli.start_order import wait_for_addresses


@click.command(name="console")
@listen_options(8080)
@click.option("--read-only", is_flag=True, help="Refuse all changes.")
@schema_registry_option
@bootstrap_option
def command(
    *,
    bootstrap_servers: str | None,
    read_only: bool,
    schema_registry: str | None,
    **options: Any,  # noqa: ANN401  the fields of `Listening`
) -> None:
    """Serve a web console for topics, groups and dead letters.

    Needs the extra `console`. The console prints its address, logs every change to
    standard error and runs until Ctrl-C. If the brokers require keys, each user logs in with their
    key file and has their own rights. Otherwise, anyone who can connect to it can use it.

    Example: ringlog console --listen 127.0.0.1:8080 --read-only
    """
    if (
        click.get_current_context().get_parameter_source("credentials")
        is ParameterSource.COMMANDLINE
    ):
        raise click.UsageError(
            "the console takes no --credentials; each user logs in with a key file in the browser"
        )
    listening = Listening("console", **options)
    endpoint, tls = listening.checked()
    require_extra("the console", "console", "starlette", "uvicorn", "jinja2")
    from ringlog.services.console.app import log, serving

    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    log.setLevel(logging.INFO)
    wait_for_addresses([endpoint])
    with (
        without_warnings(),  # the pages report the cluster's problems
        closing(Clients(bootstrap_servers, credentials="", registry=schema_registry)) as clients,
        serving(
            clients,
            endpoint,
            read_only=read_only,
            allowed_hosts=listening.allowed_hosts,
            tls=tls,
            requires_login=not (endpoint.is_loopback or listening.insecure),
        ) as bound,
    ):
        click.echo(f"ringlog console: {'https' if tls else 'http'}://{bound}/")
        listening.wait_forever(log)
