"""`ringlog doctor`: query every broker and print the results of the checks in `doctor_checks`."""

import os
import sys
from collections.abc import Sequence
from contextlib import closing

import click

from ringlog import __version__, speedups
from ringlog.client import Admin
from ringlog.client.cluster_info import BrokerInfo
from ringlog.client.errors import AuthenticationFailed, NoBrokerReachable, RinglogError
from ringlog.client.network.connections.zmq_transport import HUNG_UP, NOT_A_BROKER
from ringlog.client.network.engine import wall_ms
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest, BackupStatus
from ringlog.client.runtime.config import bootstrap_addresses
from ringlog.tools.cli.copies.backup_requests import client_config
from ringlog.tools.cli.diagnosis.doctor_checks import (
    BrokerProbe,
    Check,
    Level,
    address_checks,
    broker_checks,
    cluster_checks,
    view_checks,
)
from ringlog.tools.cli.exits import Exit, one_line
from ringlog.tools.cli.options import BOOTSTRAP_TIMEOUT_MS, bootstrap_option, json_option
from ringlog.tools.cli.output import print_json, print_table
from ringlog.tools.cli.terminal.checks import print_checks
from ringlog.tools.cli.zookeeper.server_checks import zookeeper_checks


@click.command(name="doctor")
@click.option("--all", "show_all", is_flag=True, help="In a terminal, also show passed checks.")
@bootstrap_option
@json_option
def command(bootstrap_servers: str | None, *, show_all: bool, as_json: bool) -> int:
    """Check every broker for problems and suggest fixes.

    Connects to the given and the advertised addresses. Checks each broker's version, clock, free
    space, file system, open-file limit, flush policy, certificates and known damage, and reports
    the problems of `ringlog cluster status`. Whatever is stuck or at risk fails the check. It does
    not read the logs; use `ringlog log verify` for that.

    It also contacts the brokers' ZooKeeper servers. A single server, or one that does not answer,
    gets a note, which does not change the exit code.

    A terminal gets the problems, the notes and the number of passed checks, and a note if the
    cluster has no backup. A pipe gets a row for each check.

    Exit codes: 0 no problems; 1 problems found; 4 no broker reachable; 6 a partition is damaged.

    Example: ringlog doctor -b broker1:5555,broker2:5555
    """
    addresses = bootstrap_addresses(bootstrap_servers, os.environ)
    checks = _run_checks(addresses)
    levels = {check.level for check in checks}
    slowness = speedups.slowness_warning()
    codec = f"Record codec of this installation: {slowness or speedups.describe()}"
    if as_json:
        print_json([check._asdict() for check in checks])
        if slowness:
            click.echo(slowness, err=True)
    elif sys.stdout.isatty():
        backup = _backup_notes(bootstrap_servers) if Level.OK in levels else []
        print_checks([*checks, *backup], codec, show_all=show_all)
    else:
        print_table(("address", "check", "status", "details"), [tuple(check) for check in checks])
        click.echo(codec)
    if Level.DAMAGE in levels:
        return Exit.DAMAGED
    if Level.OK not in levels:
        return Exit.UNREACHABLE
    return Exit.FAILED if Level.WRONG in levels else Exit.DONE


def _backup_notes(servers: str | None) -> list[Check]:
    """Note a missing backup. The problems of an existing backup are among the other checks."""
    try:
        with closing(Client(client_config(servers, "-b"))) as client:
            answer = client.call(AT_CONTROLLER, BackupRequest(), timeout_ms=BOOTSTRAP_TIMEOUT_MS)
            found = answer.expect(BackupStatus)
    except RinglogError as error:
        return [Check("", "backup", Level.NOTE, f"not checked: {error.cause}")]
    if found.object_store or found.problems:
        return []
    text = "no backup, so deleted records cannot be restored; set object_store on every broker"
    return [Check("", "backup", Level.NOTE, text)]


def _run_checks(addresses: Sequence[str]) -> list[Check]:
    """Query the given addresses and all addresses that they advertise, and run the checks."""
    probes: dict[str, BrokerProbe] = {}
    unreachable: dict[str, str] = {}
    advertised: dict[tuple[int, str], BrokerInfo] = {}
    waiting = list(addresses)
    while waiting:
        address = waiting.pop(0)
        if address in probes or address in unreachable:
            continue
        try:
            probes[address], brokers = _query_broker(address)
        except RinglogError as error:
            unreachable[address] = _reason(error)
            continue
        advertised.update({(broker.broker_id, broker.endpoint): broker for broker in brokers})
        waiting += [broker.endpoint for broker in brokers]
    checks = [
        Check(address, "dial", Level.WRONG, unreachable[address])
        if address in unreachable
        else Check(address, "dial", Level.OK, f"broker {probes[address].answer.broker_id} responds")
        for address in addresses
    ]
    checks += address_checks(list(probes.values()), list(advertised.values()), unreachable)
    seen: set[str] = set()
    for one in probes.values():
        # Check a broker only once, even if it is reachable at several addresses.
        identity = f"{one.answer.cluster_id}/{one.answer.broker_id}"
        if identity not in seen:
            seen.add(identity)
            checks += broker_checks(one, __version__)
    all_probes = list(probes.values())
    return (
        checks + cluster_checks(all_probes) + view_checks(all_probes) + zookeeper_checks(all_probes)
    )


def _query_broker(address: str) -> tuple[BrokerProbe, Sequence[BrokerInfo]]:
    with Admin(
        address,
        client_id="ringlog-doctor",
        request_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        connect_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
    ) as admin:
        before_ms = wall_ms()
        try:
            answer = admin.describe_broker(address)
        except NoBrokerReachable as error:
            if not any(why.startswith((NOT_A_BROKER, HUNG_UP)) for _, why in error.reasons):
                raise
            admin.describe_cluster()  # this retries, which reveals whether the cause is a key
            before_ms, answer = wall_ms(), admin.describe_broker(address)
        after_ms = wall_ms()
        probes = BrokerProbe(address, answer, before_ms, after_ms, admin.cluster_status())
        return probes, admin.describe_cluster().brokers


def _reason(error: RinglogError) -> str:
    if isinstance(error, AuthenticationFailed):
        return one_line(error)
    if isinstance(error, NoBrokerReachable) and error.reasons:
        return "; ".join(f"{reason}" for _address, reason in error.reasons)
    return one_line(error)
