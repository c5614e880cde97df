"""Lets a long-running command wait at its start for what comes up later, as after a power cut.

At a terminal, the cause is more likely a typing mistake, so the command fails at once.
"""

import errno
import socket
import sys
import time
from collections.abc import Callable, Iterable

from ringlog.broker.config.endpoint import Endpoint
from ringlog.client.errors import RinglogError
from ringlog.tools.cli.exits import one_line
from ringlog.tools.cli.output import say

RETRY_S = 1.0
ADDRESS_TIMEOUT_S = 30
"""The wait for an address is limited, so that `systemctl start` and scripts report a wrong one."""
OUTAGE_TIMEOUT_S = 300
"""So is the wait for the brokers, because scripts rely on the exit code for unreachable ones."""
RUNNING_S = 120
"""A call that fails after this long, as a following import can, has met a new outage."""


def retry_outages[T](start: Callable[[], T], *outages: type[RinglogError]) -> T:
    """Call `start` again for a while if it raises a retriable error or one of `outages`."""
    reported = set()
    deadline_s = time.monotonic() + OUTAGE_TIMEOUT_S
    while True:
        began_s = time.monotonic()
        try:
            return start()
        except RinglogError as error:
            if _is_at_terminal() or not (error.retriable or isinstance(error, outages)):
                raise
            now_s = time.monotonic()
            if now_s - began_s >= RUNNING_S:
                deadline_s = now_s + OUTAGE_TIMEOUT_S
            elif now_s >= deadline_s:
                raise
            if type(error) not in reported:
                reported.add(type(error))
                say(f"waiting: {one_line(error)}")
        time.sleep(RETRY_S)


def wait_for_addresses(
    endpoints: Iterable[Endpoint | None], report: Callable[[str], object] = say
) -> None:
    """Give this machine time to get the addresses to listen on. Binding reports any failure."""
    if _is_at_terminal():
        return
    deadline_s = time.monotonic() + ADDRESS_TIMEOUT_S
    for address in dict.fromkeys(one.address for one in endpoints if one is not None):
        if _is_absent(address):
            report(f"waiting up to {ADDRESS_TIMEOUT_S} s: this machine has no address {address}")
            while _is_absent(address) and time.monotonic() < deadline_s:
                time.sleep(RETRY_S)


def _is_absent(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _is_at_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()
