"""`ringlog mirror`: copy topics to a second site, show the lag, and switch between the sites."""

import logging
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

import click

from ringlog.broker.config.arbiter import ArbiterSecurity
from ringlog.broker.config.endpoint import parse_zookeeper
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses
from ringlog.client.runtime.credentials import credentials_from
from ringlog.client.runtime.units import DURATION
from ringlog.services.mirror.pairing import Options
from ringlog.services.mirror.promotion import Promoted, Promoter
from ringlog.services.mirror.run import Mirror
from ringlog.services.mirror.sites import SiteClient, log
from ringlog.services.mirror.status import (
    TopicStatus,
    differences_between,
    failover_state,
    topic_statuses,
    with_problems,
)
from ringlog.services.mirror.topics import check_pattern
from ringlog.storage.shell import quote
from ringlog.storage.suggestions import UNKNOWN_ADDRESS, name_cluster, named_cluster
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    Amount,
    Brokers,
    FiniteRange,
    json_option,
    printable_path,
)
from ringlog.tools.cli.output import escape_text, print_json, print_table, say, without_warnings
from ringlog.tools.launch.repeated_options import AnyPattern, LastServers

_ADDRESSES = "HOST:PORT[,...]"

_target_option = click.option(
    "--target",
    cls=Brokers,
    required=True,
    metavar=_ADDRESSES,
    help="Broker addresses of the standby site.",
)


def _credentials_options[F: Callable[..., Any]](function: F) -> F:
    """Add `--credentials`, and its overrides for each site."""
    for site in ("target", "source"):
        text = f"Key file for the {site}. Default: --credentials."
        function = click.option(f"--{site}-credentials", metavar="FILE", help=text)(function)
    text = "Key file for both sites, if they require keys. Default: $RINGLOG_CREDENTIALS."
    return click.option("--credentials", metavar="FILE", help=text)(function)


def _arbiter_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that secure the connection to the arbiter."""
    text = (
        "On a trusted network: send the arbiter's password without TLS, and copy from a site with "
        "keys to one without."
    )
    function = click.option("--insecure", is_flag=True, help=text)(function)
    for name, text in (
        ("tls-key", "Private key for --arbiter-tls-certificate."),
        ("tls-certificate", "TLS client certificate for the arbiter."),
        ("tls-ca", "CA certificates that verify the arbiter. This enables TLS."),
        ("auth-file", "File with USER:PASSWORD for the arbiter, the same as the brokers use."),
    ):
        function = click.option(f"--arbiter-{name}", metavar="FILE", help=text)(function)
    return function


def _arbiter_security(files: Mapping[str, str | None], *, insecure: bool) -> ArbiterSecurity:
    names = ("auth_file", "tls_ca", "tls_certificate", "tls_key")
    auth_file, ca, certificate, key = (files[f"arbiter_{name}"] or "" for name in names)
    return ArbiterSecurity.load(auth_file, ca, certificate, key, insecure=insecure)


@click.group(name="mirror")
def command() -> None:
    """Keep a second site as a standby, and fail over to it."""


@command.command()
@click.option(
    "--source",
    cls=Brokers,
    required=True,
    metavar=_ADDRESSES,
    help="Broker addresses of the primary site.",
)
@_target_option
@click.option(
    "--topics",
    cls=AnyPattern,
    metavar="PATTERN",
    help="Mirror the topics whose whole name matches this regular expression, and the topics "
    "that they own. Default: as in the last run, at first all topics.",
)
@click.option(
    "--arbiter",
    cls=LastServers,
    metavar="ZOOKEEPER",
    help="Fail over automatically, with this ZooKeeper (HOST:PORT,.../CHROOT) as the arbiter. "
    "`none` turns that off. Default: as in the last run, at first none.",
)
@click.option(
    "--failover-after",
    "failover_s",
    type=Amount(DURATION, "s", FiniteRange(min=1, max=3600)),
    help="How long the primary must be silent before the standby takes over. Default: as in the "
    "last run, at first 15s.",
)
@click.option(
    "--copy-deletions/--keep-deleted",
    default=None,
    help="Whether the standby deletes the records, topics and groups that were deleted on the "
    "primary. Default: as in the last run. A new pair copies deletions.",
)
@click.option(
    "--copy-access/--no-copy-access",
    default=None,
    help="Whether to copy users, ACLs and quotas. Default: as in the last run. A new pair copies "
    "them if both sites require keys.",
)
@_credentials_options
@_arbiter_options
def run(
    source: str,
    target: str,
    topics: str | None,
    arbiter: str | None,
    failover_s: float | None,
    *,
    copy_deletions: bool | None,
    copy_access: bool | None,
    insecure: bool,
    **keys: str | None,
) -> None:
    """Copy topics with their offsets, settings, groups and dead letters, until interrupted.

    The copies are read-only. The mirror keeps no state, so it can be restarted at any time or run
    twice. After a promotion it copies in the other direction: the old primary's records that were
    not copied are saved to a topic, and that site becomes the standby.
    """
    if topics is not None:
        check_pattern(topics)
    security = _arbiter_security(keys, insecure=insecure)
    if arbiter == "none":
        arbiter = ""
    elif arbiter is not None:
        try:
            parse_zookeeper(arbiter)
        except ValueError as error:
            raise InvalidArgument(
                f"--arbiter: {error}", hint="for example zk1:2181,zk2:2181,zk3:2181"
            ) from None
        security.settings(arbiter)  # refuses to send a password in clear text
    failover_ms = None if failover_s is None else round(failover_s * 1000)
    options = Options(topics, arbiter, failover_ms, copy_deletions, copy_access)
    with ExitStack() as stack:
        _log_to_stderr(stack, "%(asctime)s %(levelname)s %(message)s", logging.INFO)
        first = _connect(stack, source, "source", keys, security)
        second = _connect(stack, target, "target", keys, security)
        Mirror(first, second, options, insecure=insecure).run()


@command.command()
@_target_option
@_credentials_options
@json_option
def status(target: str, *, as_json: bool, **keys: str | None) -> int:
    """Show a site's role, and how far each topic of a standby is behind.

    The lag in seconds is the time since the copy last had everything that the source had, so it
    grows while no mirror runs. `?` (null in JSON) means that no mirror has reported it yet.

    A standby is compared with its source. It has caught up if a client could not tell them apart.
    Otherwise the differences are listed, and the exit code is 1 if one of them needs an operator.
    """
    differences = None
    with ExitStack() as stack:
        stack.enter_context(without_warnings())
        client = _connect(stack, target, "target", keys)
        survey = client.survey(BOOTSTRAP_TIMEOUT_MS)
        site = survey.record
        topics = topic_statuses(survey, with_lag=site.role != "primary")
        if site.role != "primary":
            try:
                source = _connect(stack, site.peer_servers, "source", keys)
                topics = with_problems(topics, source, client, survey)
                differences = differences_between(source, client)
            except RinglogError as error:
                say(f"the standby cannot be compared with the source: {error.cause}")
    repaired = {one.topic for one in differences or () if one.kind == "due"}  # by the next mirror
    problems = [one.problem for one in topics if one.problem and one.topic not in repaired]
    texts = [*problems, *(one.text for one in differences or ())]
    is_wrong = problems or any(one.kind in {"lasting", "rights"} for one in differences or ())
    summary = {
        "role": site.role,
        "epoch": site.epoch,
        "other_site": site.peer_servers,
        "arbiter": site.arbiter,
        "automatic_failover": failover_state(site),
        "has_lease": any(one.has_lease for one in survey.brokers),
        "copies_deletions": site.copies_deletions,
        "copies_access": site.copies_access,
        "caught_up": None if differences is None else not texts,
    }
    if as_json:
        print_json({**summary, "topics": [one._asdict() for one in topics], "differences": texts})
    else:
        _print_status(summary, topics)
        for text in texts:
            say(text)
    return Exit.FAILED if is_wrong else Exit.DONE


def _print_status(summary: Mapping[str, object], topics: list[TopicStatus]) -> None:
    is_primary = summary["role"] == "primary"
    words = {True: "yes", False: "no", None: "-" if is_primary else "?"}
    values = [words[v] if v is None or isinstance(v, bool) else v for v in summary.values()]
    names = [name.replace("_", " ") for name in summary]
    for part in (slice(-3), slice(-3, None)):  # one table would be too wide
        print_table(names[part], [values[part]])
    rows = []
    for one in topics:
        blank = "?" if one.state == "mirrored" and not is_primary else "-"
        records = blank if one.lag_records is None else one.lag_records
        seconds = blank if one.lag_seconds is None else f"{one.lag_seconds:.1f}"
        rows.append((one.topic, _STATES[one.state], len(one.end_offsets), records, seconds))
    print_table(("topic", "state", "partitions", "lag (records)", "lag (seconds)"), rows)


_STATES = {
    "mirrored": "mirrored",
    "deleted": "deleted on the source",
    "saved": "saved by a failback",
    "stopped": "stopped",
    "refused": "refused",
}


@command.command()
@_target_option
@click.option(
    "--source",
    cls=Brokers,
    metavar=_ADDRESSES,
    help="Broker addresses of the primary site. Default: those that the mirror used.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Promote even if the source cannot be reached or drained. On a primary, release it from "
    "its standby and from its need for the arbiter.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Amount(DURATION, "s", FiniteRange(min=1)),
    default=60,
    show_default=True,
    help="The time allowed for draining the source.",
)
@_credentials_options
@_arbiter_options
@json_option
def promote(
    target: str,
    source: str | None,
    timeout_s: float,
    *,
    force: bool,
    insecure: bool,
    as_json: bool,
    **keys: str | None,
) -> None:
    """Make the target the primary, so that it accepts writes.

    A source that responds is first made read-only and drained, so nothing is lost, and then becomes
    the standby. If draining fails, or users would lose rights, the source stays the primary. With
    --force, a source that responds is still made read-only, and drained as far as possible.
    """
    with ExitStack() as stack:
        _log_to_stderr(stack, "ringlog: %(message)s", logging.WARNING)
        stack.enter_context(without_warnings())
        standby = _connect(
            stack, target, "target", keys, _arbiter_security(keys, insecure=insecure)
        )
        before = standby.survey(BOOTSTRAP_TIMEOUT_MS).record
        source = source or before.peer_servers
        primary = _connect(stack, source, "source", keys) if source else None
        timeout_ms = round(timeout_s * 1000)
        promoted = Promoter(primary, standby, force=force, timeout_ms=timeout_ms).promote()
    if promoted is None:
        say("the target is already the primary")
        return
    _print_promotion(promoted, as_json=as_json)
    _explain_promotion(promoted, source, was_primary=before.role == "primary")


def _explain_promotion(promoted: Promoted, source: str, *, was_primary: bool) -> None:
    if promoted.is_drained:
        say(f"the target is now the primary and {source} its standby; no record was lost")
    elif promoted.is_source_stopped:
        say(
            f"the target is now the primary and {source} its standby. WARNING: records that were "
            "not copied remain on that site. Leave ringlog mirror run running, and find them with "
            f"ringlog mirror status --target {quote(source)}"
        )
    elif was_primary:
        say(
            f"the target has no standby now; the site at {source} must not be promoted. If it has "
            "been, it accepts writes until a mirror reaches both sites"
        )
    else:
        say(
            f"the target is now the primary. WARNING: the source at {source} must not take writes "
            "again. Keep its clients away, and leave ringlog mirror run running: when the source "
            "returns, the mirror makes it read-only and saves the records that were not copied"
        )
    if promoted.is_arbiter_unaware and was_primary and not promoted.is_source_stopped:
        say(
            "WARNING: until the target reaches the arbiter, the other site can still take over by "
            "itself, and both would accept writes. Keep every ringlog mirror run stopped until "
            "ringlog mirror status shows that the target has a lease"
        )


def _print_promotion(promoted: Promoted, *, as_json: bool) -> None:
    rows = [
        (topic.topic, number, end)
        for topic in topic_statuses(promoted.copied, with_lag=False)
        for number, end in enumerate(topic.end_offsets)
        if topic.state != "saved"
    ]
    if as_json:
        partitions = [{"topic": t, "partition": n, "end_offset": end} for t, n, end in rows]
        drained, epoch = promoted.is_drained, promoted.site.epoch
        print_json(
            {
                "epoch": epoch,
                "drained": drained,
                "source_stopped": promoted.is_source_stopped,
                "left_behind": promoted.left_behind,
                "partitions": partitions,
            }
        )
    else:
        shown = [(name, number, "?" if end is None else end) for name, number, end in rows]
        print_table(("topic", "partition", "copied up to offset"), shown)


def _connect(
    stack: ExitStack,
    servers: str,
    site: str,
    keys: Mapping[str, str | None],
    arbiter: ArbiterSecurity | None = None,
) -> SiteClient:
    _name_sites(keys)
    own = keys[f"{site}_credentials"]
    config = ClientConfig(
        bootstrap_addresses(servers, {}, f"--{site}"),
        client_id="ringlog-mirror",
        credentials=credentials_from(keys["credentials"] if own is None else own, os.environ),
    )
    return stack.enter_context(SiteClient(config, arbiter))


def _name_sites(keys: Mapping[str, str | None]) -> None:
    """Remember the key files for suggested commands."""
    paths = {name: printable_path(path) for name, path in keys.items()}
    arbiter = ["--insecure"] if click.get_current_context().params.get("insecure") else []
    for name, path in paths.items():
        if path and name.startswith("arbiter_"):
            arbiter = [f"--{name.replace('_', '-')}", path, *arbiter]
    source, target = paths["source_credentials"], paths["target_credentials"]
    # A hint may come from either site, so the user must fill in its address.
    named = named_cluster()._replace(servers=UNKNOWN_ADDRESS, arbiter_options=tuple(arbiter))
    name_cluster(named._replace(source_credentials=source, target_credentials=target))


def _log_to_stderr(stack: ExitStack, form: str, level: int) -> None:
    class Escaped(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            return escape_text(super().format(record))

    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(Escaped(form))
    log.setLevel(level)
    log.addHandler(handler)
    stack.callback(log.removeHandler, handler)
