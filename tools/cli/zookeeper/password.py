"""`ringlog cluster zookeeper-password`: give the cluster's znodes to a new password."""

from pathlib import Path

import click

from ringlog.client.errors import InvalidArgument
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
    """Change the password that protects the cluster's data in ZooKeeper.

    Connects to ZooKeeper with a broker's settings, whose `zookeeper_auth_file` must still have the
    old password. NEW_AUTH_FILE has the new USER:PASSWORD. If the command is interrupted, run it
    again. Afterwards, restart the brokers with the new file, one at a time. Until then they serve
    records, but cannot use ZooKeeper.

    Example: ringlog cluster zookeeper-password zookeeper.auth.new --config broker.toml
    """
    # Imported late, because the other `cluster` commands do not need the broker's code.
    check_not_windows("`ringlog cluster zookeeper-password`")
    from ringlog.broker.cluster.bootstrap import zookeeper_settings
    from ringlog.broker.config.credentials import read_credentials
    from ringlog.registry.zookeeper.password import change_password
    from ringlog.tools.cli.broker import load_config

    config = load_config(config_file, {})
    for name in ("zookeeper", "zookeeper_auth_file"):
        if not getattr(config, name):
            raise InvalidArgument(
                f"the setting {name} is empty", hint="give a broker's settings file with --config"
            )
    settings = zookeeper_settings(config)
    new = read_credentials(new_auth_file, "NEW_AUTH_FILE")
    assert new is not None
    if new == settings.credentials:
        raise InvalidArgument(
            f"{config.zookeeper_auth_file} already has the password of {new_auth_file}",
            hint="zookeeper_auth_file must have the old password until this command has succeeded",
        )
    count = change_password(settings, new)
    click.echo(
        f"The new password now protects {counted(count, 'znode')}. Restart the brokers one at a "
        f"time, with it in {config.zookeeper_auth_file}."
    )
