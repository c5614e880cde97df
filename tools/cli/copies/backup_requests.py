"""How the commands of the backup reach the controller."""

import os

import click

from ringlog.client.errors import InvalidConfig
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import (
    BackupRequest,
    BackupStatus,
)
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses
from ringlog.client.runtime.credentials import credentials_from
from ringlog.client.runtime.units import DURATION
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    Amount,
    FiniteRange,
)

POLL_S = 0.1

timeout_option = click.option(
    "--timeout",
    type=Amount(DURATION, "s", FiniteRange(min=0)),
    default="1h",
    show_default=True,
    help="How long to wait. The backup continues afterwards.",
)


def client_config(servers: str | None, option: str, credentials: str | None = None) -> ClientConfig:
    """Return the settings for a connection to the cluster that `option` names."""
    return ClientConfig(
        bootstrap_addresses(servers, os.environ, option),
        client_id="ringlog-backup",
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        credentials=credentials_from(credentials, os.environ),
    )


def ask(client: Client, request: BackupRequest) -> BackupStatus:
    """Send a request. Raises InvalidConfig if the controller makes no backup."""
    found = client.call(AT_CONTROLLER, request).expect(BackupStatus)
    if not found.object_store and found.problems:
        raise InvalidConfig(found.problems[0])
    if not found.object_store:
        raise InvalidConfig(
            "the controller makes no backup",
            hint="restart every broker with the setting object_store, such as file:///mnt/backup",
        )
    return found
