"""`ringlog produce` and `consume` with pipes, terminals, signals and broker crashes."""

import os
import pty
import select
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from tests.fixtures.processes import CliBroker, command, environment, running
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[CliBroker]:
    with CliBroker(tmp_path) as serving:
        serving.output_of("topic", "create", "lines")
        yield serving


def until_stored(broker: CliBroker, records: int) -> None:
    """Wait until the topic `lines` holds at least `records` records."""
    with Admin(broker.address) as admin:
        until(
            lambda: admin.describe_topic("lines").partitions[0].high_watermark >= records,
            f"{records} stored records",
        )


def finish(process: subprocess.Popen[bytes]) -> tuple[int, bytes, bytes]:
    out, err = process.communicate(timeout=WAIT_TIMEOUT_S)
    return process.returncode, out, err


def test_produce_sends_lines_of_slow_pipe_immediately(broker: CliBroker) -> None:
    args = ("produce", "lines", "-b", broker.address)
    with running(*args, stdin=subprocess.PIPE) as producing:
        assert producing.stdin is not None
        for number in range(1, 4):
            producing.stdin.write(b"line %d\n" % number)
            producing.stdin.flush()
            until_stored(broker, number)
        assert finish(producing)[0] == 0


def test_ctrl_c_ends_produce_with_130_and_reports_resume_point(broker: CliBroker) -> None:
    args = ("produce", "lines", "-b", broker.address)
    with running(*args, stdin=subprocess.PIPE) as producing:
        assert producing.stdin is not None
        producing.stdin.write(b"one\ntwo\nthr")
        producing.stdin.flush()
        until_stored(broker, 2)
        producing.send_signal(signal.SIGINT)
        producing.wait(WAIT_TIMEOUT_S)
        code, out, err = finish(producing)
    assert (code, out) == (130, b"")
    assert b"interrupted; the first 2 records are stored; resume at record 3" in err
    assert b"Traceback" not in err
    assert broker.everything_in("lines") == b"one\ntwo\n"


def test_ctrl_c_ends_produce_promptly_when_broker_is_down(broker: CliBroker) -> None:
    args = ("produce", "lines", "-b", broker.address)
    with running(*args, stdin=subprocess.PIPE) as producing:
        assert producing.stdin is not None
        producing.stdin.write(b"one\n")
        producing.stdin.flush()
        until_stored(broker, 1)
        broker.kill()
        producing.stdin.write(b"two\n")
        producing.stdin.flush()
        producing.send_signal(signal.SIGINT)
        begin = time.monotonic()
        code, _out, err = finish(producing)
        assert time.monotonic() - begin < 30
    assert code == 130
    assert b"the first 1 records are stored; resume at record 2" in err
    broker.start()


def test_ctrl_c_ends_consume_with_130(broker: CliBroker) -> None:
    broker.output_of("produce", "lines", stdin=b"one\ntwo\n")
    with running("consume", "lines", "--from-beginning", "-b", broker.address) as consuming:
        assert consuming.stdout is not None
        assert [consuming.stdout.readline() for _ in range(2)] == [b"one\n", b"two\n"]
        consuming.send_signal(signal.SIGINT)
        code, out, err = finish(consuming)
    assert (code, out, err.strip()) == (130, b"", b"")


def test_consume_prints_records_as_they_arrive(broker: CliBroker) -> None:
    broker.output_of("produce", "lines", stdin=b"old\n")
    args = ("consume", "lines", "--from-beginning", "--max-records", "3", "-b", broker.address)
    with running(*args) as consuming:
        assert consuming.stdout is not None
        assert consuming.stdout.readline() == b"old\n"
        for line in (b"new\n", b"newer\n"):
            broker.output_of("produce", "lines", stdin=line)
            assert consuming.stdout.readline() == line
        assert finish(consuming)[0] == 0


def test_closed_output_pipe_is_not_an_error(broker: CliBroker) -> None:
    broker.output_of("produce", "lines", stdin=b"".join(b"%d\n" % i for i in range(200_000)))
    for option in ((), ("--until-end",), ("--format", "json")):
        args = ("consume", "lines", "--from-beginning", *option, "-b", broker.address)
        with running(*args) as consuming:
            assert consuming.stdout is not None
            consuming.stdout.readline()
            consuming.stdout.close()
            assert consuming.stderr is not None
            assert consuming.stderr.read() == b""
            assert consuming.wait(WAIT_TIMEOUT_S) == 0
    with running("log", "dump", "--records", broker.data) as dumping:
        assert dumping.stdout is not None
        dumping.stdout.readline()
        dumping.stdout.close()
        assert dumping.stderr is not None
        assert dumping.stderr.read() == b""
        assert dumping.wait(WAIT_TIMEOUT_S) == 0


def test_broker_kill_during_produce_loses_and_duplicates_nothing(broker: CliBroker) -> None:
    lines = [b"%06d %b\n" % (i, b"x" * (i % 300)) for i in range(20_000)]
    half = len(lines) // 2
    args = ("produce", "lines", "-b", broker.address)
    with running(*args, stdin=subprocess.PIPE) as producing:
        assert producing.stdin is not None
        producing.stdin.write(b"".join(lines[:half]))
        producing.stdin.flush()
        until_stored(broker, 1)
        broker.kill()
        writer = threading.Thread(
            target=producing.stdin.write, args=(b"".join(lines[half:]),), daemon=True
        )
        writer.start()
        broker.start()
        writer.join(WAIT_TIMEOUT_S)
        code, _out, err = finish(producing)
    assert code == 0, err
    assert b"20000 records to lines" in err
    assert broker.everything_in("lines") == b"".join(lines)


def test_client_leaving_during_fetch_logs_no_broker_warning(broker: CliBroker) -> None:
    broker.output_of("produce", "lines", stdin=b"one\n")
    with running("consume", "lines", "--from-beginning", "-b", broker.address) as consuming:
        assert consuming.stdout is not None
        assert consuming.stdout.readline() == b"one\n"
        # The consumer has a fetch waiting, so the next record arrives at once.
        broker.output_of("produce", "lines", stdin=b"two\n")
        assert consuming.stdout.readline() == b"two\n"
        consuming.send_signal(signal.SIGINT)
        assert finish(consuming)[0] == 130
    broker.output_of("produce", "lines", stdin=b"three\n")
    assert "WARNING" not in broker.log(), broker.log()


def on_a_terminal(*args: str) -> tuple[int, bytes, bytes]:
    """Run a command with a terminal as standard error. Return its exit code, stdout and stderr."""
    ours, theirs = pty.openpty()
    try:
        process = subprocess.Popen(
            command(*args), stdout=subprocess.PIPE, stderr=theirs, env=environment(TERM="xterm")
        )
        os.close(theirs)
        assert process.stdout is not None
        shown, out = b"", b""
        open_streams = {ours, process.stdout.fileno()}
        while open_streams:
            ready, _, _ = select.select(open_streams, [], [], WAIT_TIMEOUT_S)
            assert ready, "it does not end"
            for stream in ready:
                try:
                    data = os.read(stream, 65536)
                except OSError:  # the child has closed its end of the terminal
                    data = b""
                if not data:
                    open_streams.discard(stream)
                elif stream == ours:
                    shown += data
                else:
                    out += data
        process.stdout.close()
        return process.wait(WAIT_TIMEOUT_S), out, shown
    finally:
        os.close(ours)


def test_progress_bars_appear_only_on_a_terminal_and_never_in_stdout(
    broker: CliBroker, tmp_path: Path
) -> None:
    path = tmp_path / "input"
    path.write_bytes(b"".join(b"%d\n" % i for i in range(100_000)))
    args = ("produce", "lines", "--file", str(path), "-b", broker.address)
    code, out, shown = on_a_terminal(*args)
    assert (code, out) == (0, b"")
    assert b"sending" in shown
    assert b"100000 records to lines" in shown
    read = ("consume", "lines", "--from-beginning", "--until-end")
    code, out, shown = on_a_terminal(*read, "-b", broker.address)
    assert (code, out) == (0, path.read_bytes())
    assert b"reading" in shown
    assert broker.run(*read).stderr == b""
    broker.stop()
    code, out, shown = on_a_terminal("log", "verify", str(broker.data))
    assert code == 0
    assert b"verifying" in shown
    assert out.endswith(b"no damage\n")
    broker.start()


def test_consume_with_group_resumes_where_it_stopped(broker: CliBroker) -> None:
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        for number in range(5):
            producer.send("lines", b"%d" % number)
        producer.flush(WAIT_TIMEOUT_S)
        first = broker.output_of("consume", "lines", "--group", "g", "--ack", "--max-records", "2")
        rest = broker.output_of("consume", "lines", "--group", "g", "--ack", "--until-end")
        assert (first, rest) == (b"0\n1\n", b"2\n3\n4\n")
        (row,) = admin.describe_group("g").partitions
        assert (row.committed, row.lag) == (5, 0)


def test_pipe_closed_mid_record_does_not_count_as_an_attempt(broker: CliBroker) -> None:
    broker.output_of("produce", "lines", stdin=b"x" * 500_000)  # more than the pipe buffer holds
    with running("consume", "lines", "--group", "g", "--ack", "-b", broker.address) as consuming:
        assert consuming.stdout is not None
        assert consuming.stdout.read(1) == b"x"
        consuming.stdout.close()
        assert consuming.wait(WAIT_TIMEOUT_S) == 0
    with Consumer("lines", group_id="g", bootstrap_servers=broker.address) as consumer:
        assert [one.attempt for one in consumer.poll(WAIT_TIMEOUT_S)] == [1]


def test_dead_letter_topic_can_be_consumed_with_a_group(broker: CliBroker) -> None:
    broker.output_of("produce", "lines", stdin=b"bad\n")
    with Consumer("lines", group_id="g", bootstrap_servers=broker.address) as consumer:
        consumer.reject(consumer.poll(WAIT_TIMEOUT_S)[0])
        until(lambda: consumer.committed("lines", 0) == 1, "the record is dead-lettered")
    args = ("consume", "lines.g.dlq", "--until-end", "--ack", "--group")
    assert broker.output_of(*args, "new") == b"bad\n"
    hint = broker.run(*args, "g").stderr.decode().partition("or run: ringlog ")[2]
    broker.output_of(*hint.split())
    assert broker.output_of(*args, "g") == b"bad\n"


def test_records_not_written_to_full_file_are_not_acked(broker: CliBroker, tmp_path: Path) -> None:
    """With PYTHONUNBUFFERED, common in containers, a short write raises no error."""
    broker.output_of("produce", "lines", stdin=(b"x" * 99 + b"\n") * 1_000)
    args = command("consume", "lines", "--group", "g", "--until-end", "-b", broker.address)
    with (tmp_path / "out").open("wb") as out:
        done = subprocess.run(
            ["bash", "-c", 'ulimit -f 10; exec "$@"', "bash", *args],
            stdout=out,
            stderr=subprocess.PIPE,
            env=environment(PYTHONUNBUFFERED="1"),
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )
    assert done.returncode == 1, done.stderr
    with Admin(broker.address) as admin:
        committed = 1_000 - admin.describe_group("g").lag
    assert 0 < committed <= (tmp_path / "out").read_bytes().count(b"\n")


@pytest.mark.parametrize("variables", [{}, {"PYTHONUNBUFFERED": "1"}])
@pytest.mark.parametrize("options", [("--from-beginning",), ("--group", "g", "--ack")])
def test_consume_flushes_each_line_without_waiting_for_the_next(
    broker: CliBroker, variables: dict[str, str], options: tuple[str, ...]
) -> None:
    args = ("consume", "lines", *options, "-b", broker.address)
    with (
        running(*args, shell=environment(**variables)) as reader,
        BatchProducer(broker.address) as producer,
    ):
        assert reader.stdout is not None
        for value in (b"first", b"second"):
            producer.send("lines", value).result(WAIT_TIMEOUT_S)
            assert select.select([reader.stdout], [], [], WAIT_TIMEOUT_S)[0], (
                "it is kept in a buffer"
            )
            assert reader.stdout.readline() == value + b"\n"
