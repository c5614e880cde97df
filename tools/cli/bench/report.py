"""`ringlog bench report`, which runs scenarios and writes the documentation's tables."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from ringlog.tools.bench.peers import brokers
from ringlog.tools.bench.report import page
from ringlog.tools.bench.report import run as report_run
from ringlog.tools.cli.bench import options as shared
from ringlog.tools.cli.bench.runner import command
from ringlog.tools.cli.options import require_extra
from ringlog.tools.cli.output import counted, say
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.repeated_options import CommaList


@command.command()
@click.option(
    "--out",
    required=True,
    type=click.Path(file_okay=False, writable=True, path_type=Path),
    help="Directory for the results, the tables and the chart. Earlier results in it are used too.",
)
@click.option(
    "--only",
    cls=CommaList,
    metavar="NAME,...",
    default=",".join(report_run.DEFAULT_STEPS),
    show_default=True,
    help="Steps to run. `all` runs every step. "
    "With an empty list, only the tables and the chart are written.",
)
@click.option(
    "--page",
    "pages",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, writable=True, path_type=Path),
    help="Put the tables between the markers of this Markdown file, and the chart beside it.",
)
@shared.seconds(1_200, "Time for all steps together.")
@click.option("--tiny", is_flag=True, help="Check that the steps work. The figures mean nothing.")
@shared.logs
@shared.data_dir
def report(out: Path, only: str, pages: tuple[Path, ...], **options: Any) -> None:  # noqa: ANN401  those of `run`
    """Measure all figures of the benchmarks page, and write its tables and chart.

    Each result is saved as soon as it is measured. A step that fails or takes too long does not
    stop the others, and the exit code is then 1. It is also 1 if a table lacks its rows for Kafka,
    because Kafka is not installed.
    """
    if only == "all":
        only = ",".join(report_run.STEPS)
    names = shared.chosen(only, report_run.STEPS, "step", "--only")
    require_extra("the report", "bench", "matplotlib")
    for path in pages:
        if not page.MARKED.search(path.read_text("utf-8", "replace")):
            raise click.UsageError(f"{path} has no lines <!-- bench:NAME --> and <!-- /bench -->.")
    out.mkdir(parents=True, exist_ok=True)
    failures = report_run.run(names, out, say, **options)
    failures = _without_kafka(names) | failures
    results = page.load(out)
    texts = page.sections(results)
    (out / "tables.txt").write_text("".join(f"{text}\n\n" for text in texts.values()), "utf-8")
    for path in pages:
        page.fill(path, texts)
    if results.keys() & {"json", "peers"}:
        for folder in {out, *(path.parent for path in pages)}:
            page.draw(results, folder / "benchmarks.svg")
    say(f"saved {counted(len(results), 'result')} in {out}")
    if failures:
        raise ProcessFailed(
            "; ".join(f"{name}: {why}" for name, why in failures.items()),
            hint=f"repeat the command with --only {','.join(failures)}",
        )


def _without_kafka(names: Sequence[str]) -> dict[str, str]:
    """Return the steps that have had to leave Kafka out, each with the reason."""
    if not brokers.missing([brokers.BROKERS["kafka"]]):
        return {}
    why = "Kafka is missing (install it with ringlog bench peers --install)"
    return {name: why for name in names if report_run.STEPS[name].compares_with_kafka}
