"""`ringlog consume --group` acknowledges into a pipe only if it is told to."""

import subprocess
import sys

from ringlog.testing import LocalBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S


def test_a_pipe_needs_ack_or_peek():
    def consume(*options):
        command = [sys.executable, "-m", "ringlog", "consume", "jobs", "--group=g", "--until-end"]
        command += [*options, "-b", broker.address]
        return subprocess.run(command, capture_output=True, timeout=WAIT_TIMEOUT_S, check=False)

    with LocalBroker() as broker:
        broker.produce("jobs", "a", "b", "c")
        refused = consume()
        assert (refused.returncode, refused.stdout) == (2, b"")
        assert b"--peek" in refused.stderr
        assert consume("--peek").stdout == b"a\nb\nc\n"
        assert consume("--ack", "--max-records=1").stdout == b"a\n"
        assert consume("--peek").stdout == b"b\nc\n"
        assert consume("--ack").stdout == b"b\nc\n"
