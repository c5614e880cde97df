"""`ringlog cluster zookeeper-password`: give the cluster's znodes to a new password."""

from pathlib import Path

import click

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.credentials import AUTH_FILE_NAME
from ringlog.client.runtime.interpreter import check_not_windows
from ringlog.tools.cli.output import counted


@click.command(name="zookeeper-password")
@click.argument("new_auth_file", type=click.Path(exists=True, dir_okay=False))
@click.option(
    "--config",
    "config_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A broker's settings file. The RINGLOG_ variables apply as they do to a broker.",
)
def command(new_auth_file: str, config_file: Path | None) -> None:
    """Set or change the password that protects the cluster's data in ZooKeeper.

    Connects to ZooKeeper with a broker's settings, whose password file must still have the old
    password, if there is one. NEW_AUTH_FILE has the new USER:PASSWORD. If the command is
    interrupted, run it again. Afterwards, restart the brokers with the new file, one at a time.
    Until then they serve records, but cannot use ZooKeeper.

    Example: ringlog cluster zookeeper-password zookeeper.auth.new --config broker.toml
    """
    # Imported late, because the other `cluster` commands do not need the broker's code.
    check_not_windows("`ringlog cluster zookeeper-password`")
    from ringlog.broker.cluster.bootstrap import zookeeper_settings
    from ringlog.broker.config.credentials import read_credentials, zookeeper_auth_file
    from ringlog.registry.zookeeper.password import change_password
    from ringlog.tools.cli.broker import load_config

    config = load_config(config_file, {})
    if not config.zookeeper:
        raise InvalidArgument(
            "the setting zookeeper is empty", hint="give a broker's settings file with --config"
        )
    new = read_credentials(new_auth_file, "NEW_AUTH_FILE")
    assert new is not None
    count = change_password(zookeeper_settings(config), new)
    place = zookeeper_auth_file(config) or f"{AUTH_FILE_NAME} beside their broker.key"
    click.echo(
        f"The new password now protects {counted(count, 'znode')}. Restart the brokers one at a "
        f"time, with it in {place}."
    )
