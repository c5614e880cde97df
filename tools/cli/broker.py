"""`ringlog broker`: run one broker in this process.

Owns the flags. Must not know what a setting means: `broker.config.broker` does.
"""

import os
from pathlib import Path

import click

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.config.sources import build_config
from ringlog.broker.server import run

HELP = """Run a broker until SIGTERM or Ctrl-C: alone, or in a cluster beside ZooKeeper.

It stops in order as well when its terminal is closed; `nohup ringlog broker &` lets it stay.

Alone:

\b
    ringlog broker --listen 127.0.0.1:5555 --data-dir ./ringlog-data

Three brokers of one cluster on one machine; each takes the next port for the others:

\b
    ringlog broker --id 1 --listen 127.0.0.1:5555 --data-dir ./b1 --zookeeper 127.0.0.1:2181
    ringlog broker --id 2 --listen 127.0.0.1:5565 --data-dir ./b2 --zookeeper 127.0.0.1:2181
    ringlog broker --id 3 --listen 127.0.0.1:5575 --data-dir ./b3 --zookeeper 127.0.0.1:2181

One that stood alone becomes a broker of a cluster, and keeps its topics:

\b
    ringlog broker --id 1 --data-dir ./ringlog-data --zookeeper 127.0.0.1:2181 --adopt
"""


@click.command(name="broker", help=HELP)
@click.option("--listen", metavar="HOST:PORT", help="Address for clients. Default 127.0.0.1:5555.")
@click.option(
    "--advertise", metavar="HOST:PORT", help="Address told to clients. Default: --listen."
)
@click.option("--data-dir", metavar="DIR", help="All data. Default ./ringlog-data, made if absent.")
@click.option(
    "--config",
    "config_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="TOML file of settings; docs/settings.md lists them. Environment and flags win over it.",
)
@click.option("--id", "broker_id", type=int, metavar="N", help="Its number in the cluster.")
@click.option(
    "--zookeeper",
    metavar="HOSTS",
    help="Join the cluster kept there: HOST:PORT,HOST:PORT[/CHROOT]. Without it: stand alone.",
)
@click.option(
    "--peer-listen",
    metavar="HOST:PORT",
    help="Address for other brokers. Default: host and next port of --listen.",
)
@click.option(
    "--peer-advertise",
    metavar="HOST:PORT",
    help="Address told to brokers. Default: host of --advertise, port of --peer-listen.",
)
@click.option("--rack", metavar="NAME", help="Failure domain. Default in a cluster: host name.")
@click.option(
    "--adopt",
    is_flag=True,
    help="Take a data directory that stood alone, with all in it, into the cluster, for good.",
)
@click.option("--insecure", is_flag=True, help="Allow a listener that other machines can reach.")
@click.option("--ready-file", metavar="FILE", help="Gets HOST:PORT once requests are served.")
def command(config_file: Path | None, *, insecure: bool, adopt: bool, **flags: object) -> int:
    """Merge the sources of settings and run the broker until it is told to stop."""
    config = build_config(
        toml=_text_of(config_file) if config_file else "",
        toml_name=str(config_file),
        environment=os.environ,
        # A flag that was not typed must not win over the environment.
        flags={**flags, "insecure": insecure or None, "adopt": adopt or None},
    )
    return run(config)


def _text_of(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not UTF-8: {error.reason} at byte {error.start}") from error
