"""`ringlog broker`: run a broker in this process. The settings are in `broker.config.broker`."""

import dataclasses
import logging
import os
import shlex
from functools import partial
from pathlib import Path
from typing import Any

import click
import webencodings

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.config.instances import for_instance
from ringlog.broker.config.sources import build_config
from ringlog.broker.runtime.log_format import JsonFormatter
from ringlog.broker.server import run
from ringlog.storage.state.data_directory import IDENTITY_NAME
from ringlog.tools.cli.data_place import beside_file, check_data_place
from ringlog.tools.cli.output import say
from ringlog.tools.cli.start_order import wait_for_addresses
from ringlog.tools.launch.repeated_options import LastOne, LastServers

MAX_CONFIG_BYTES = 1 << 20

HELP = """Run a broker, standalone or as part of a cluster.

The broker shuts down cleanly on SIGTERM, on Ctrl-C or when its terminal closes. Use
`nohup ringlog broker &` to keep it running.

Run a standalone broker:

\b
    ringlog broker --listen 127.0.0.1:5555 --data-dir ./ringlog-data

Run a three-broker cluster on one machine. Each broker also uses the port after its `--listen`
port, for traffic between brokers:

\b
    ringlog broker --id 1 --listen 127.0.0.1:5555 --data-dir ./b1 --zookeeper 127.0.0.1:2181
    ringlog broker --id 2 --listen 127.0.0.1:5565 --data-dir ./b2 --zookeeper 127.0.0.1:2181
    ringlog broker --id 3 --listen 127.0.0.1:5575 --data-dir ./b3 --zookeeper 127.0.0.1:2181

Add a standalone broker to a cluster, keeping its topics:

\b
    ringlog broker --id 1 --data-dir ./ringlog-data --zookeeper 127.0.0.1:2181 --adopt
"""


@click.command(name="broker", help=HELP)
@click.option("--listen", metavar="HOST:PORT", help="Address for clients. Default: 127.0.0.1:5555.")
@click.option(
    "--advertise", metavar="HOST:PORT", help="Address advertised to clients. Default: --listen."
)
@click.option(
    "--kafka-listen", metavar="HOST:PORT", help="Address for Kafka clients. Default: none."
)
@click.option(
    "--kafka-advertise",
    metavar="HOST:PORT",
    help="Address advertised to Kafka clients. Default: --kafka-listen.",
)
@click.option(
    "--external-listen",
    metavar="HOST:PORT",
    help="Second address, for clients in another network. Default: none.",
)
@click.option(
    "--external-advertise",
    metavar="HOST:PORT",
    help="Address advertised to those clients. Default: --external-listen.",
)
@click.option(
    "--kafka-external-listen",
    metavar="HOST:PORT",
    help="Second address, for Kafka clients in another network. Default: none.",
)
@click.option(
    "--kafka-external-advertise",
    metavar="HOST:PORT",
    help="Address advertised to those clients. Default: --kafka-external-listen.",
)
@click.option(
    "--kafka-tls-certificate",
    metavar="FILE",
    help="Certificate chain (PEM) that enables TLS for Kafka clients.",
)
@click.option("--kafka-tls-key", metavar="FILE", help="Its private key (PEM), mode 0600 or 0440.")
@click.option(
    "--data-dir", metavar="DIR", help="Data directory, created if missing. Default: ./ringlog-data."
)
@click.option(
    "--config",
    "config_file",
    cls=LastOne,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="TOML settings file of at most 1 MiB (see docs/reference/settings.md). Environment "
    "variables and flags override it.",
)
@click.option("--id", "broker_id", type=int, metavar="N", help="Broker ID, unique in the cluster.")
@click.option(
    "--zookeeper",
    cls=LastServers,
    metavar="HOSTS",
    help="Join the cluster at HOST:PORT,HOST:PORT[/CHROOT]. Default: run standalone.",
)
@click.option(
    "--peer-listen",
    metavar="HOST:PORT",
    help="Address for other brokers. Default: --listen with its port plus 1.",
)
@click.option(
    "--peer-advertise",
    metavar="HOST:PORT",
    help="Address advertised to brokers. Default: host of --advertise, port of --peer-listen.",
)
@click.option("--rack", metavar="NAME", help="Failure domain. Default in a cluster: the host name.")
@click.option(
    "--instance",
    type=int,
    metavar="N",
    help="Run the Nth of brokers_per_host brokers, and derive its ID, ports and directory.",
)
@click.option(
    "--adopt",
    is_flag=True,
    help="Bring a standalone data directory into the cluster. Cannot be undone.",
)
@click.option(
    "--broker-key",
    metavar="FILE",
    help="Encrypt connections, and require keys and ACLs. `ringlog keys init` writes the file.",
)
@click.option(
    "--require-keys/--no-require-keys",
    default=None,
    help="Use --no-require-keys only to switch a running cluster to keys, or to drop keys.",
)
@click.option("--insecure", is_flag=True, help="Allow other machines to connect without keys.")
@click.option(
    "--metrics-listen",
    metavar="HOST:PORT",
    help="Serve /metrics, /healthz and /readyz over HTTP. Default: not served.",
)
@click.option(
    "--metrics-allow-remote",
    is_flag=True,
    default=None,
    help="Allow a --metrics-listen address that other machines can reach.",
)
@click.option(
    "--object-store",
    metavar="URL",
    help="Keep a continuous backup in file:///directory or s3://bucket/prefix. Default: none.",
)
@click.option(
    "--log-format", metavar="text|json", help="With json, log one object per line. Default: text."
)
@click.option(
    "--default-data-dir",
    metavar="DIR",
    help="The data directory if data_dir is not set anywhere else. Meant for service units.",
)
@click.option(
    "--ready-file", metavar="FILE", help="Write HOST:PORT to this file when the broker is ready."
)
def command(
    config_file: Path | None,
    *,
    instance: int | None,
    default_data_dir: str | None,
    insecure: bool,
    adopt: bool,
    **flags: object,
) -> int:
    """Merge the config file, environment and flags, and run the broker until it stops."""
    # Pass None for a flag that was not given, so that it does not override the environment.
    flags = {**flags, "insecure": insecure or None, "adopt": adopt or None}
    shared = load_config(config_file, flags, default_data_dir)
    config = for_instance(shared, instance)
    if default_data_dir is not None:
        _refuse_data_in(Path(default_data_dir, str(instance or "")), config)
        if instance == 1 and not Path(config.data_dir, IDENTITY_NAME).exists():
            _refuse_data_in(Path(shared.data_dir), config)  # the host had a single broker
    check_data_place(config)
    _wait_for_addresses(config)
    return run(config)


def _wait_for_addresses(config: BrokerConfig) -> None:
    def report(text: str) -> None:
        is_json = config.log_format == "json"
        formatter = JsonFormatter(broker_id=config.broker_id)
        say(formatter.line(logging.WARNING, text) if is_json else text)

    endpoints = (
        config.listen_endpoint,
        config.peer_listen_endpoint if config.zookeeper else None,
        config.external_listen_endpoint,
        config.kafka_listen_endpoint,
        config.kafka_external_listen_endpoint,
        config.metrics_endpoint,
    )
    wait_for_addresses(endpoints, report)


def _refuse_data_in(other: Path, config: BrokerConfig) -> None:
    """Raise ConfigError if a changed unit or setting would leave a broker's data behind."""
    chosen = Path(config.data_dir)
    if (other / IDENTITY_NAME).exists() and not (chosen.exists() and chosen.samefile(other)):
        raise ConfigError(
            f"this broker's data directory would be {chosen}, but {other} holds a broker's data",
            hint=f"correct data_dir, move that data to {chosen}, or rename {other} if it is "
            "obsolete; docs/reference/deployment.md has the steps",
        )


def load_config(
    config_file: Path | None, flags: dict[str, object], default_data_dir: str | None = None
) -> BrokerConfig:
    """Return the settings from a config file, the environment and flags."""
    config = build_config(
        toml=_read_config_file(config_file) if config_file else "",
        toml_name=str(config_file),
        resolve_path=partial(beside_file, config_file.parent if config_file else Path()),
        environment=os.environ,
        flags=flags,
        default_data_dir=default_data_dir,
        warn=_warn,
    )
    return _with_home_expanded(config)


def _warn(text: str) -> None:
    say(f"ringlog broker: warning: {text}")


def _read_config_file(path: Path) -> str:
    with path.open("rb") as stream:
        data = stream.read(MAX_CONFIG_BYTES + 1)
    if len(data) > MAX_CONFIG_BYTES:
        raise ConfigError(
            f"{path} is larger than 1 MiB, the limit for a settings file",
            hint="check the path given to --config",
        )
    try:
        text: str = webencodings.decode(data, "utf-8", "strict")[0]
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path} is not UTF-8: {error.reason} in line {line}", hint="save it as UTF-8"
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _with_home_expanded(config: BrokerConfig) -> BrokerConfig:
    paths: dict[str, Any] = {
        field.name: _expanded(field.name, text)
        for field in dataclasses.fields(config)
        if field.metadata["is_path"] and (text := getattr(config, field.name)).startswith("~")
    }
    return dataclasses.replace(config, **paths)


def _expanded(name: str, text: str) -> str:
    """Expand a leading `~`. Refuse if the literal path holds data, which would be left behind."""
    literal = Path(text).absolute()
    if literal.is_file() or (literal.is_dir() and any(literal.iterdir())):
        raise ConfigError(
            f"{name} = {text}: ~ stands for the home directory, but {shlex.quote(str(literal))} "
            "already holds data",
            hint=f"move that data to the home directory, or set {name} to its full path",
        )
    try:
        return str(Path(text).expanduser())
    except RuntimeError:
        raise ConfigError(
            f"{name} = {text}: the home directory for {Path(text).parts[0]} is unknown",
            hint="give the full path",
        ) from None
