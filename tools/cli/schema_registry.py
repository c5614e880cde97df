"""`ringlog schema-registry`: serve a schema registry."""

import logging
from contextlib import ExitStack
from functools import partial
from typing import Any

import click

from ringlog.client.protocol.owned_topics import SCHEMAS_TOPIC
from ringlog.tools.cli.options import bootstrap_option, require_extra
from ringlog.tools.cli.serving import Listening, listen_options
from ringlog.tools.cli.start_order import retry_outages, wait_for_addresses


@click.command(name="schema-registry")
@listen_options(8081)
@click.option(
    "--topic",
    default=SCHEMAS_TOPIC,
    show_default=True,
    help="Topic that stores the schemas. It is created if necessary.",
)
@bootstrap_option
def command(
    *,
    bootstrap_servers: str | None,
    topic: str,
    **options: Any,  # noqa: ANN401  the fields of `Listening`
) -> None:
    """Serve a schema registry with Confluent's REST API, for Avro, JSON Schema and Protobuf.

    Needs the extra `schemas`. It prints its address and runs until Ctrl-C. Several
    instances can share one topic. If the brokers require keys, clients log in with theirs, and a
    subject follows the rights of its topic.

    Example: ringlog schema-registry --listen 127.0.0.1:8081
    """
    listening = Listening("schema registry", **options)
    endpoint, tls = listening.checked()
    libraries = ("fastavro", "avro", "jsonschema", "grpc_tools", "starlette", "uvicorn")
    require_extra("the schema registry", "schemas", *libraries)
    from ringlog.services.schema_registry.app import serving
    from ringlog.services.schema_registry.store import log

    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    log.setLevel(logging.INFO)
    wait_for_addresses([endpoint])
    start = partial(
        serving,
        bootstrap_servers,
        topic,
        endpoint,
        allowed_hosts=listening.allowed_hosts,
        tls=tls,
        requires_login=not (endpoint.is_loopback or listening.insecure),
    )
    with ExitStack() as stack:
        bound = retry_outages(lambda: stack.enter_context(start()))
        click.echo(f"ringlog schema-registry: {'https' if tls else 'http'}://{bound}")
        listening.wait_forever(log)
