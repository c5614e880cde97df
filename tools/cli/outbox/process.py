"""Run a relay as a process, with a log, metrics and a clean stop."""

import logging
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from queue import Empty, SimpleQueue

from ringlog._outbox.logs import log
from ringlog._outbox.relay import Relay
from ringlog.client.hooks import os_exit
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.worker.log_format import log_to_stderr
from ringlog.tools.launch.signals import TERMINATION_SIGNALS, interrupted_by

STOP_S = 5
HELP = {
    "name": "The outbox's name in the cluster. The first relay stores it in the database, and "
    "picks a random one if none is given.",
    "schema": "The schema of the outbox's tables. Default: that of the connection.",
    "redundant": "Run beside other relays that have this option. One works, and another takes "
    "over when rows wait.",
    "until_end": "Exit once no row is left. It is an error if refused rows remain.",
    "metrics_listen": "Serve /metrics, /healthz and /readyz.",
    "standby_servers": "Brokers of the standby site, where the relay continues after a failover.",
}
"""The help for the options that both commands have."""


def show_log() -> None:
    """Write the relay's log to standard error, unless the application has set up logging."""
    logging.getLogger("ringlog.client").handlers.clear()  # they would repeat each entry
    log.setLevel(logging.INFO)
    log.disabled = False
    log_to_stderr()


def serve(relay: Relay, metrics_listen: str | None, *, until_end: bool) -> None:
    """Run the relay on this thread, whose database connection it may borrow."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            stack.enter_context(_stopped_by_signals(relay, until_end=until_end))
        if metrics_listen is not None:
            from ringlog.tools.cli.outbox.metrics import serving_metrics  # slow to import

            stack.enter_context(serving_metrics(relay, metrics_listen))
        relay.run(until_end=until_end)
    log.info("sent %d row%s", relay.sent, "s" * (relay.sent != 1))


@contextmanager
def _stopped_by_signals(relay: Relay, *, until_end: bool) -> Iterator[None]:
    """Let the relay finish its batch after a signal, but do not wait for the end of an outage.

    Exiting at any point is safe, because the next relay starts from the stored position.
    """
    events: SimpleQueue[str] = SimpleQueue()  # unlike an Event, it is safe in a signal handler

    def request_stop() -> None:
        relay.is_stopping = True
        events.put("signal")

    def exit_if_late() -> None:
        try:
            if events.get() == "signal":
                events.get(timeout=STOP_S)
        except Empty:
            log.warning("stopped while waiting; the next relay will finish the last batch")
            os_exit.exit_now(Exit.FAILED if until_end else Exit.DONE)

    threading.Thread(target=exit_if_late, name="ringlog-stop", daemon=True).start()
    try:
        with interrupted_by(signal.SIGINT, *TERMINATION_SIGNALS, hear=request_stop):
            yield
    finally:
        events.put("ended")
