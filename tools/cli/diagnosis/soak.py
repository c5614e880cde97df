"""`ringlog soak`: options and report of the soak test.

`tools.soak` generates the load, and `tools.history` checks the results.
"""

from pathlib import Path

import click
import msgspec

from ringlog.client.runtime.units import DURATION, SIZE
from ringlog.storage.suggestions import for_named_cluster
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import Amount, FiniteRange, bootstrap_option, json_option
from ringlog.tools.cli.output import escape_text, print_json, print_table, say
from ringlog.tools.history.report import CheckResult, check_file
from ringlog.tools.launch.repeated_options import LastOne
from ringlog.tools.soak.hooks import Hooks
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.run import Plan, Report, run

HELP = """Soak-test a cluster by producing and consuming numbered records.

Nothing else may write to TOPIC (default "soak"). If the topic is missing, it is created and then
deleted after a successful run. See docs/operations/soak.md.

Exit codes with --check: 0 passed; 1 no record was checked, no --fault command succeeded or the
clients did not catch up; 6 a record was lost, duplicated, reordered, changed, skipped or never
sent.

To inject faults, give one or more --fault commands, which run in rotation:

\b
    ringlog soak --check --duration 600 --fault 'ssh broker2 systemctl restart ringlog'
"""
_SECONDS = Amount(DURATION, "s", FiniteRange(min=0.1))


class _Options(msgspec.Struct):
    """The parsed command-line options."""

    topic: str
    check: bool
    duration: float
    rate: int
    producers: int
    readers: int
    members: int
    value_bytes: int
    partitions: int
    replication_factor: int | None
    rest_every: float
    patience: float
    faults: tuple[str, ...]
    fault_every: float
    heal: str
    heal_after: float
    deletions: bool
    path: str | None
    bootstrap_servers: str | None


@click.command(name="soak", help=HELP)
@click.argument("topic", default="soak")
@click.option("--check", is_flag=True, help="Verify every record at the end.")
@click.option("--duration", type=_SECONDS, default=60.0, show_default=True, help="Seconds to run.")
@click.option(
    "--rate",
    type=click.IntRange(min=1),
    default=1_000,
    show_default=True,
    help="Total records per second.",
)
@click.option(
    "--producers",
    type=click.IntRange(1, 100),
    default=2,
    show_default=True,
    help="Number of producers.",
)
@click.option(
    "--readers",
    type=click.IntRange(0, 100),
    default=1,
    show_default=True,
    help="Independent consumers, each reading all records.",
)
@click.option(
    "--members",
    type=click.IntRange(0, 100),
    default=2,
    show_default=True,
    help="Members of the consumer group, or 0 for no group.",
)
@click.option(
    "--value-bytes",
    type=Amount(SIZE, "B", click.IntRange(1, 1_000_000)),
    default=100,
    show_default=True,
    help="Minimum bytes per value.",
)
@click.option(
    "--partitions",
    type=click.IntRange(min=1),
    default=3,
    show_default=True,
    help="Partitions, if the topic is created.",
)
@click.option(
    "--replication-factor",
    type=int,
    help="Replicas, if the topic is created. Default: as in `topic create`.",
)
@click.option(
    "--rest-every",
    type=_SECONDS,
    default=60.0,
    show_default=True,
    help="Seconds between pauses, in which the new records are read back.",
)
@click.option(
    "--patience",
    type=_SECONDS,
    default=120.0,
    show_default=True,
    help="Seconds allowed for clients to catch up in a pause.",
)
@click.option(
    "--fault",
    "faults",
    multiple=True,
    metavar="COMMAND",
    help="Shell command that injects a fault.",
)
@click.option(
    "--fault-every",
    type=_SECONDS,
    default=20.0,
    show_default=True,
    help="Seconds from the end of one fault to the next.",
)
@click.option(
    "--heal",
    default="",
    metavar="COMMAND",
    help="Shell command that undoes a fault. Also runs before each pause.",
)
@click.option(
    "--heal-after",
    type=_SECONDS,
    default=10.0,
    show_default=True,
    help="Seconds from a fault to --heal.",
)
@click.option(
    "--deletions",
    is_flag=True,
    help="Allow records to be deleted during the run, and do not check those.",
)
@click.option(
    "--history",
    "path",
    type=click.Path(dir_okay=False),
    help="Save the client history to this file. Default: kept only on failure.",
)
@click.option(
    "--judge",
    "judged",
    cls=LastOne,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Check a saved history offline instead of running a test.",
)
@bootstrap_option
@json_option
def command(*, judged: Path | None, as_json: bool, **options: object) -> int:
    """Run a soak test or check a saved history, and print the report."""
    if judged is not None:
        report = Report(check_file(judged), str(judged))
    else:
        report = run(_plan(msgspec.convert(options, _Options)), say)
    if as_json:
        print_json(msgspec.to_builtins(report))
    else:
        _print(report)
    if report.verdict is not None and report.verdict.anomalies:
        return Exit.DAMAGED
    inconclusive = _inconclusive_reason(
        report, has_faults=judged is None and bool(options["faults"])
    )
    if inconclusive:
        say(f"inconclusive: {inconclusive}")
    return Exit.FAILED if report.trouble or inconclusive else Exit.DONE


def _inconclusive_reason(report: Report, *, has_faults: bool) -> str:
    """Explain why a check without anomalies is inconclusive, or return "" if it is not."""
    if report.verdict is None:
        return ""
    if not report.verdict.judged:
        return "no record was checked"
    if not has_faults or report.failed_faults < report.faults:
        return ""
    if report.faults:
        return "every --fault command failed"
    return "no --fault command ran; --fault-every must be less than --duration and --rest-every"


def _plan(options: _Options) -> Plan:
    load = Load(
        options.topic,
        options.bootstrap_servers,
        producers=options.producers,
        readers=options.readers,
        members=options.members,
        records_per_second=options.rate,
        value_bytes=options.value_bytes,
        patience_s=options.patience,
    )
    return Plan(
        load,
        options.partitions,
        options.replication_factor,
        options.duration,
        options.rest_every,
        Hooks(options.faults, options.fault_every, options.heal, options.heal_after),
        may_delete=options.deletions,
        is_judged=options.check,
        history=None if options.path is None else Path(options.path),
    )


def _print(report: Report) -> None:
    rows: list[tuple[str, object]] = []
    result = report.verdict
    if result is None:
        rows.append(("acknowledged", f"{report.acknowledged:,}"))
    else:
        rows += [
            (name.replace("_", " ").replace("judged", "checked"), f"{getattr(result, name):,}")
            for name in (
                "sent",
                "acknowledged",
                "failed",
                "unknown",
                "judged",
                "not_judged",
                "deleted",
                "read",
            )
        ]
    if report.slowest_ms:
        rows.append(("slowest acknowledgement", f"{report.slowest_ms:,} ms"))
    if report.faults:
        rows.append(("faults", report.faults))
    rows += [("failed command", each) for each in report.failed_commands]
    if report.history:
        rows.append(("history", report.history))
    if report.trouble:
        rows.append(("did not catch up", for_named_cluster(report.trouble)))
    print_table(("records", ""), rows)
    if result is not None:
        _print_anomalies(result)


def _print_anomalies(result: CheckResult) -> None:
    if result.deleted:
        click.echo(
            f"Not checked: {result.deleted:,} acknowledged records below the log start "
            "offset, which retention or delete-records may have removed."
        )
    if not result.anomalies:
        if result.judged:
            click.echo(f"All {result.judged:,} records passed the check.")
        return
    print_table(("violation", "count"), sorted(result.anomalies.items()))
    for example in result.examples:
        click.echo(escape_text(example))
