"""`ringlog soak`: records that can be verified, against the cluster of whoever calls it.

Owns the options and the report. Must not know how clients work (`tools.soak`), nor what may be true
(`tools.history`).
"""

from pathlib import Path

import click
import msgspec

from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import FiniteRange, bootstrap_option, json_option
from ringlog.tools.cli.output import print_json, print_table, say, visible
from ringlog.tools.history.report import Verdict, judge_file
from ringlog.tools.soak.hooks import Hooks
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.run import Plan, Report, run

HELP = """Send records that can be verified to TOPIC (default "soak") and read them, for a while.

With --check every record is judged at the end: exit code 6 when one was lost, invented, doubled,
reordered, changed or passed over, 1 when none was judged or no --fault command ended well, 0 when
all is well. Nobody else may write to the topic. It is made if it is absent, and removed again when
all is well. docs/soak.md has more.

Trouble is yours: --fault COMMAND runs every --fault-every seconds while records flow, several in
turns.

\b
    ringlog soak --check --duration 600 --fault 'ssh broker2 systemctl restart ringlog'
"""
_SECONDS = FiniteRange(min=0.1)


class _Options(msgspec.Struct):
    """The options as click gives them."""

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
@click.option("--check", is_flag=True, help="Judge what clients were told.")
@click.option("--duration", type=_SECONDS, default=60.0, show_default=True, help="Seconds.")
@click.option(
    "--rate",
    type=click.IntRange(min=1),
    default=1_000,
    show_default=True,
    help="Records a second, of all producers together.",
)
@click.option(
    "--producers", type=click.IntRange(1, 100), default=2, show_default=True, help="How many send."
)
@click.option(
    "--readers",
    type=click.IntRange(0, 100),
    default=1,
    show_default=True,
    help="Consumers that each read everything.",
)
@click.option(
    "--members",
    type=click.IntRange(0, 100),
    default=2,
    show_default=True,
    help="Consumers of one group; 0: no group.",
)
@click.option(
    "--value-bytes",
    type=click.IntRange(1, 1_000_000),
    default=100,
    show_default=True,
    help="Least size of a value.",
)
@click.option(
    "--partitions",
    type=click.IntRange(min=1),
    default=3,
    show_default=True,
    help="Of the topic, if it is made.",
)
@click.option("--replication-factor", type=int, help="The same. Default: as `topic create`.")
@click.option(
    "--rest-every",
    type=_SECONDS,
    default=60.0,
    show_default=True,
    help="Seconds after which the load pauses and all records since the last pause are read back.",
)
@click.option(
    "--patience",
    type=_SECONDS,
    default=120.0,
    show_default=True,
    help="Seconds in which the cluster must come to rest then.",
)
@click.option("--fault", "faults", multiple=True, metavar="COMMAND", help="Run it by the shell.")
@click.option(
    "--fault-every",
    type=_SECONDS,
    default=20.0,
    show_default=True,
    help="Seconds between the end of one fault and the next.",
)
@click.option(
    "--heal", default="", metavar="COMMAND", help="Undoes a fault; also before each pause."
)
@click.option(
    "--heal-after", type=_SECONDS, default=10.0, show_default=True, help="Seconds behind a fault."
)
@click.option(
    "--deletions",
    is_flag=True,
    help="Somebody deletes records of the topic meanwhile: those that are gone are not judged.",
)
@click.option(
    "--history",
    "path",
    type=click.Path(dir_okay=False),
    help="Keep what clients were told in this file. Default: kept only when something is wrong.",
)
@click.option(
    "--judge",
    "judged",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Judge the history of an earlier run, and talk to no broker.",
)
@bootstrap_option
@json_option
def command(*, judged: Path | None, as_json: bool, **options: object) -> int:
    """See HELP."""
    if judged is not None:
        report = Report(judge_file(judged), str(judged))
    else:
        report = run(_plan(msgspec.convert(options, _Options)), say)
    if as_json:
        print_json(msgspec.to_builtins(report))
    else:
        _print(report)
    if report.verdict is not None and report.verdict.anomalies:
        return Exit.DAMAGED
    in_vain = _why_in_vain(report, has_faults=judged is None and bool(options["faults"]))
    if in_vain:
        say(f"this proves nothing: {in_vain}")
    return Exit.FAILED if report.trouble or in_vain else Exit.DONE


def _why_in_vain(report: Report, *, has_faults: bool) -> str:
    """Why a verdict without anomalies says nothing; empty: it does, or none was asked for."""
    if report.verdict is None:
        return ""
    if not report.verdict.judged:
        return "no record was judged"
    if not has_faults or report.failed_faults < report.faults:
        return ""
    if report.faults:
        return "every --fault command failed"
    return "no --fault command ran; --fault-every has to be less than --duration and --rest-every"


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
    """For people."""
    rows: list[tuple[str, object]] = []
    verdict = report.verdict
    if verdict is None:
        rows.append(("acknowledged", f"{report.acknowledged:,}"))
    else:
        rows += [
            (name.replace("_", " "), f"{getattr(verdict, name):,}")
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
    rows += [("did not end well", each) for each in report.failed_commands]
    if report.history:
        rows.append(("history", report.history))
    if report.trouble:
        rows.append(("did not come to rest", report.trouble))
    print_table(("records", ""), rows)
    if verdict is not None:
        _print_anomalies(verdict)


def _print_anomalies(verdict: Verdict) -> None:
    if verdict.deleted:
        click.echo(
            f"Not judged: {verdict.deleted:,} acknowledged below the log start, where retention or "
            "somebody may delete records."
        )
    if not verdict.anomalies:
        if verdict.judged:
            click.echo(f"All {verdict.judged:,} records are as clients were told.")
        return
    print_table(("wrong", "times"), sorted(verdict.anomalies.items()))
    for example in verdict.examples:
        click.echo(visible(example))
