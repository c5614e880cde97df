"""`ringlog console`: serve the web console."""

import importlib.util
import logging
import signal
from contextlib import closing

import click

from ringlog.broker.config.endpoint import Endpoint, parse_endpoint
from ringlog.client.errors import InvalidArgument
from ringlog.tools.cli.options import bootstrap_option
from ringlog.tools.cli.output import without_warnings
from ringlog.tools.console.clients import Clients


@click.command(name="console")
@click.option(
    "--listen",
    default="127.0.0.1:8080",
    show_default=True,
    metavar="HOST:PORT",
    help="Address to serve on. Port 0 picks a free port.",
)
@click.option("--read-only", is_flag=True, help="Refuse all changes.")
@click.option(
    "--allow-host",
    "allowed_hosts",
    multiple=True,
    metavar="NAME",
    help="Also accept this host name or IP address in the browser's address bar. Repeatable.",
)
@click.option("--insecure", is_flag=True, help="Allow a --listen address other than loopback.")
@bootstrap_option
def command(
    listen: str,
    allowed_hosts: tuple[str, ...],
    bootstrap_servers: str | None,
    *,
    read_only: bool,
    insecure: bool,
) -> None:
    """Serve a web console for topics, groups and dead letters.

    Needs `pip install 'ringlog[console]'`. The console prints its address, logs every change to
    standard error and runs until Ctrl-C. It has no login: anyone who can connect to it can use it.

    Example: ringlog console --listen 127.0.0.1:8080 --read-only
    """
    endpoint = _endpoint(listen, insecure=insecure)
    for library in ("starlette", "uvicorn", "jinja2"):
        if importlib.util.find_spec(library) is None:
            raise InvalidArgument(
                f"the console needs {library}", hint="run pip install 'ringlog[console]'"
            )
    from ringlog.tools.console.app import log, serving

    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    log.setLevel(logging.INFO)
    with (
        without_warnings(),  # the pages report the cluster's problems
        closing(Clients(bootstrap_servers)) as clients,
        serving(clients, endpoint, read_only=read_only, allowed_hosts=allowed_hosts) as bound,
    ):
        click.echo(f"ringlog console: http://{bound}/")
        while True:
            signal.pause()


def _endpoint(listen: str, *, insecure: bool) -> Endpoint:
    try:
        endpoint = parse_endpoint(listen, listener=True)
    except ValueError as error:
        cause = str(error).partition(";")[0]  # the rest is advice for a broker
        raise InvalidArgument(f"--listen {cause}", hint="for example 127.0.0.1:8080") from error
    if not (endpoint.is_loopback or insecure):
        raise InvalidArgument(
            f"other machines could reach {endpoint}, and the console has no login",
            hint="listen on 127.0.0.1, or add --insecure if the network is trusted",
        )
    return endpoint
