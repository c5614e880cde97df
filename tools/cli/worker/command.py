"""`ringlog worker`: its options, and the consumer settings that they stand for."""

import logging
from contextlib import ExitStack, suppress
from typing import Any

import click

from ringlog.broker.config.endpoint import Endpoint, parse_endpoint
from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.units import DURATION
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import Amount, FiniteRange, bootstrap_option
from ringlog.tools.cli.worker.function import load
from ringlog.tools.cli.worker.running import Worker
from ringlog.tools.cli.worker.supervisor import supervise

PAUSE_AFTER_FAILURES = 3
MAX_PORT = 65_535


@click.command("worker")
@click.argument("function")
@click.option("--topic", "topics", required=True, multiple=True, help="Topic to read. Repeatable.")
@click.option("--group", required=True, help="Consumer group.")
@click.option(
    "--concurrency",
    type=click.IntRange(1, 1_000),
    default=1,
    show_default=True,
    help="Calls at a time in each process: threads, or tasks for an async function.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, 256),
    help="Run this many child processes, and restart any that crashes.",
)
@click.option(
    "--mode",
    type=click.Choice(["ordered", "exclusive", "shared"]),
    help="The mode of a new group. With shared, several processes can work on one partition.",
)
@click.option(
    "--max-attempts",
    type=click.IntRange(min=1),
    help="Attempts before a new group dead-letters a record. Default: 4.",
)
@click.option(
    "--max-processing",
    type=Amount(DURATION, "s", FiniteRange(1, 86_400)),
    help="Seconds that a call may take before a new group retries its record. Default: 300.",
)
@click.option(
    "--max-pause",
    type=Amount(DURATION, "s", FiniteRange(0, 86_400)),
    default=300,
    show_default=True,
    help="The longest pause during an outage, in seconds. 0 never pauses.",
)
@click.option(
    "--shutdown-timeout",
    type=Amount(DURATION, "s", FiniteRange(0, 86_400)),
    default=20,
    show_default=True,
    help="Seconds that running calls get to finish after SIGTERM or Ctrl-C.",
)
@click.option(
    "--until-end",
    is_flag=True,
    help="Exit once the records that existed at the start are acked or dead-lettered.",
)
@click.option(
    "--metrics-listen",
    metavar="HOST:PORT",
    help="Serve /metrics, /healthz and /readyz. Each further process uses the next port.",
)
@bootstrap_option
def command(**options: Any) -> int:  # noqa: ANN401 click has converted them
    """Call a Python function for each record, with retries and dead letters.

    FUNCTION is MODULE:NAME, a plain or async function. The annotation of its parameter says what it
    receives: a value of that type, read from JSON, or a Record or Envelope. Invalid values are
    dead-lettered. SIGTERM and Ctrl-C let running calls finish, and the exit code is then 0.

    \b
    Example:
      ringlog worker billing:charge --topic orders --group billing
    """  # noqa: D301 click needs the \b
    endpoints = _metrics_endpoints(options["metrics_listen"], options["processes"] or 1)
    logging.getLogger("ringlog.client").handlers.clear()  # they would omit tracebacks
    logging.getLogger("ringlog.worker").setLevel(logging.INFO)
    if options["processes"]:
        _log_to_stderr()
        commands = [_child_arguments(options | {"metrics_listen": one}) for one in endpoints]
        return supervise(commands, options["shutdown_timeout"], until_end=options["until_end"])
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        worker = _worker(options)
        _log_to_stderr()
        if endpoints[0] is not None:
            from ringlog.tools.cli.worker.metrics import serving_metrics  # slow to import

            stack.enter_context(serving_metrics(worker, endpoints[0]))
        worker.run()
    return Exit.DONE


def _log_to_stderr() -> None:
    """Set up logging, unless the function's module has done so."""
    logging.basicConfig(format="%(asctime)s [%(process)d] %(levelname)s %(name)s: %(message)s")


def _worker(options: dict[str, Any]) -> Worker:
    function = load(options["function"])
    settings = {
        "bootstrap_servers": options["bootstrap_servers"],
        "client_id": "ringlog-worker",
        "group_id": options["group"],
        "group_mode": options["mode"],
        "max_attempts": options["max_attempts"],
        "value_type": function.value_type,
        "deserialization_errors": "dead-letter",
    }
    if options["max_processing"]:
        settings["max_processing_ms"] = round(options["max_processing"] * 1000)
    if options["max_pause"]:
        settings |= {
            "pause_after_failures": PAUSE_AFTER_FAILURES,
            "pause_counts_retries": False,  # a bad record must not hold up the others
            "max_pause_ms": max(1, round(options["max_pause"] * 1000)),
        }
    return Worker(
        function,
        options["topics"],
        settings,
        options["concurrency"],
        options["until_end"],
        options["shutdown_timeout"],
    )


def _metrics_endpoints(listen: str | None, count: int) -> list[Endpoint | None]:
    """Return the address for each process. Port 0 lets each pick a free one."""
    if listen is None:
        return [None] * count
    try:
        first = parse_endpoint(listen, listener=True)
    except ValueError as error:
        cause = str(error).partition(";")[0]  # the rest is advice for a broker
        raise InvalidArgument(
            f"--metrics-listen {cause}", hint="for example 127.0.0.1:9100"
        ) from error
    if first.port + count - 1 > MAX_PORT:
        raise InvalidArgument(
            f"--metrics-listen {listen} leaves no room for {count} ports", hint="use a lower port"
        )
    return [Endpoint(first.host, first.port and first.port + index) for index in range(count)]


def _child_arguments(options: dict[str, Any]) -> list[str]:
    """Return the command line of one child. It inherits `--credentials` in its environment."""
    arguments = ["worker", *(f"--topic={topic}" for topic in options["topics"])]
    arguments += ["--until-end"] if options["until_end"] else []
    for name, value in options.items():
        if value is not None and name not in {"function", "topics", "until_end", "processes"}:
            arguments.append(f"--{name.replace('_', '-')}={value}")
    return [*arguments, "--", options["function"]]
