"""The warning of `ringlog produce` about tombstones that may go to the wrong partition."""

from contextlib import suppress

import click
from click.core import ParameterSource

from ringlog.client.errors import RinglogError
from ringlog.tools.cli.options import open_admin
from ringlog.tools.cli.output import say


def warn_about_tombstones() -> None:
    """Warn if a tombstone may go astray, unless the options choose the partition or partitioner."""
    context = click.get_current_context()
    sources = {context.get_parameter_source(name) for name in ("partition", "partitioner")}
    if sources == {ParameterSource.DEFAULT} and not context.params["quiet"]:
        _warn(context.params["topic"], context.params["bootstrap_servers"])


def _warn(topic: str, bootstrap_servers: str | None) -> None:
    with suppress(RinglogError), open_admin(bootstrap_servers) as admin:
        found = admin.describe_topic(topic)
        if len(found.partitions) > 1 and "compact" in found.config.get("cleanup.policy", ""):
            say(
                "warning: a tombstone deletes its key only in its own partition, which was chosen "
                "by crc32, as ringlog and librdkafka do; for keys from Java or kafka-python, send "
                "it again with --partitioner murmur2"
            )
