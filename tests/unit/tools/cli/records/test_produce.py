"""Tests for the delivery tracking, messages and exit codes of `ringlog produce`."""

import contextlib
import io
import itertools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, Self, cast

import pytest

from ringlog.client import BatchProducer, Delivery
from ringlog.client.errors import (
    DeadlineExceeded,
    DeliveryUnknown,
    DiskFull,
    NoBrokerReachable,
    RinglogError,
    UnknownTopic,
)
from ringlog.client.health import Health
from ringlog.client.metrics import ProducerMetrics
from ringlog.services.files import deliveries, first_pass
from ringlog.services.files.deliveries import DeliveryTracker
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.records import produce

Send = Callable[..., tuple[int, str]]
"""(content, *options) -> (exit code, standard error)."""

FULL = DiskFull("the disk is full")
UNKNOWN = DeliveryUnknown("no response")


class Outcome:
    """A fake delivery that completes on demand or when it is waited for."""

    def __init__(self, error: RinglogError | None = None, *, ended: bool = True) -> None:
        self.error = error
        self.on_complete = ended
        self.waited = False

    def done(self) -> bool:
        return self.on_complete

    def exception(self) -> RinglogError | None:
        self.waited = self.waited or not self.on_complete
        return self.error


def tracker_of(*outcomes: Outcome) -> DeliveryTracker:
    tracker = DeliveryTracker()
    for outcome in outcomes:
        tracker.add(cast("Delivery", outcome))
    return tracker


def test_add_counts_completed_deliveries_without_waiting() -> None:
    outcomes = [Outcome(), Outcome(), Outcome(ended=False), Outcome()]
    tracker = tracker_of(*outcomes)
    assert (tracker.sent, tracker.stored) == (4, 2)
    assert not any(outcome.waited for outcome in outcomes)
    tracker.finish()
    assert tracker.stored == 4
    assert tracker.failed is None


def test_oldest_pending_delivery_is_the_progress_token() -> None:
    assert DeliveryTracker().oldest_pending() is None
    second = Outcome(ended=False)
    tracker = tracker_of(Outcome(), second, Outcome(ended=False))
    assert tracker.oldest_pending() is cast("Delivery", second)
    second.on_complete = True
    assert tracker.oldest_pending() is None, (
        "a completed delivery is not pending, even if uncounted"
    )


def test_stall_reason_comes_from_producer_health() -> None:
    made = Producer("h:1")
    assert (
        produce._stall_reason(cast("BatchProducer", made))
        == "no acknowledgement for several seconds"
    )
    made.state = Health("waiting", 0, "t-0: the disk is full", "free some space")
    assert (
        produce._stall_reason(cast("BatchProducer", made))
        == "t-0: the disk is full; free some space"
    )


def test_interrupt_message_includes_the_stall_reason(capsys: pytest.CaptureFixture[str]) -> None:
    made = Producer("h:1")
    made.state = Health("waiting", 0, "t-0: the disk is full", "free some space")
    tracker = tracker_of(Outcome(FULL, ended=False))
    produce._drain_after_interrupt(cast("BatchProducer", made), tracker, str, quiet=False)
    assert (
        "in-flight records (t-0: the disk is full); interrupt again to exit immediately"
        in capsys.readouterr().err
    )


def test_failure_is_noticed_with_the_next_record() -> None:
    first = Outcome(FULL, ended=False)
    tracker = tracker_of(Outcome(), first)
    first.on_complete = True
    tracker.add(cast("Delivery", Outcome(ended=False)))
    assert tracker.failed is FULL
    assert tracker.stored == 1


def test_records_stored_after_a_failure_are_counted_separately() -> None:
    tracker = tracker_of(Outcome(), Outcome(FULL), Outcome(), Outcome(FULL), Outcome())
    tracker.finish()
    assert (tracker.stored, tracker.stored_after_failure) == (1, 2)
    assert tracker.failed is FULL
    assert tracker.unknown is False


@pytest.mark.parametrize("outcomes", [(UNKNOWN, None), (UNKNOWN, FULL), (FULL, None, UNKNOWN)])
def test_one_unknown_outcome_sets_the_unknown_flag(
    outcomes: tuple[RinglogError | None, ...],
) -> None:
    tracker = tracker_of(Outcome(), *map(Outcome, outcomes))
    tracker.finish()
    assert tracker.unknown is True
    assert tracker.failed is outcomes[0]


def test_window_limits_the_tracked_deliveries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deliveries, "WINDOW", 3)
    outcomes = [Outcome(ended=False) for _ in range(5)]
    tracker_of(*outcomes)
    assert [outcome.waited for outcome in outcomes] == [True, True, True, False, False]


def test_interrupt_while_waiting_keeps_the_counts() -> None:
    class Interrupted(Outcome):
        def exception(self) -> RinglogError | None:
            if not self.waited:
                self.waited = True
                raise KeyboardInterrupt
            return None

    ledger = tracker_of(Interrupted(ended=False), Outcome())
    with pytest.raises(KeyboardInterrupt):
        ledger.finish()
    ledger.finish()
    assert ledger.stored == 2


def test_interrupt_at_any_call_never_counts_a_record_twice() -> None:
    def interrupt(_frame, _event, _argument):
        if next(steps) == 0:
            raise KeyboardInterrupt

    for step in range(50):
        tracker = tracker_of(Outcome(ended=False), Outcome())
        steps = itertools.count(-step)
        with contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(interrupt)
            tracker.finish()
            sys.setprofile(None)  # an exception has the same effect
        tracker.finish()
        assert tracker.stored == 2


def test_abandoned_deliveries_have_an_unknown_outcome() -> None:
    outcomes = [Outcome(ended=False) for _ in range(4)]
    tracker = tracker_of(*outcomes)
    outcomes[0].on_complete = outcomes[2].on_complete = True
    tracker.abandon()
    assert (tracker.stored, tracker.stored_after_failure, tracker.unknown) == (1, 1, True)
    assert not any(outcome.waited for outcome in outcomes)


class Producer:
    """A fake `BatchProducer` with scripted delivery results and `send` errors."""

    made: ClassVar[list[Producer]] = []
    outcomes: ClassVar[dict[bytes, RinglogError | None]] = {}
    raises: ClassVar[dict[bytes, BaseException]] = {}
    ended: ClassVar[bool] = True
    _append = None

    def __init__(self, servers: str | None, **settings: object) -> None:
        self.settings = settings
        self.sent: list[tuple[str, bytes, bytes | None, int | None]] = []
        self.closed_within: list[float | None] = []
        self.state = Health("ok", 0, "", "")
        Producer.made.append(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def send(self, topic, value, key, _headers, partition, _timestamp_ms) -> Outcome:
        if value in self.raises:
            raise self.raises[value]
        self.sent.append((topic, value, key, partition))
        return Outcome(self.outcomes.get(value), ended=self.ended)

    def health(self) -> Health:
        return self.state

    def metrics(self) -> ProducerMetrics:
        return ProducerMetrics(records_sent=len(self.sent))

    def close(self, timeout: float | None = None) -> None:
        self.closed_within.append(timeout)
        if len(self.closed_within) == 1 and timeout is not None:
            raise DeadlineExceeded("some were open")


@pytest.fixture
def producer(monkeypatch: pytest.MonkeyPatch) -> type[Producer]:
    monkeypatch.setattr(produce, "BatchProducer", Producer)
    monkeypatch.setattr(produce, "_topic_config", lambda *_: {})
    monkeypatch.setattr(first_pass, "MAX_CHECKED_BYTES", 0)
    Producer.made, Producer.outcomes, Producer.raises, Producer.ended = [], {}, {}, True
    return Producer


@pytest.fixture
def send(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Send:
    def run(content: bytes, *options: str) -> tuple[int, str]:
        path = tmp_path / "input"
        path.write_bytes(content)
        code = main(["produce", "orders", "--file", str(path), *options])
        out, err = capsys.readouterr()
        assert out == ""
        assert err.count("\n") <= 1 + err.startswith("warning: ")
        return code, err.replace(str(path), "input")

    return run


def test_lines_become_records(producer: type[Producer], send: Send) -> None:
    code, err = send(b"a\nb\r\n\nc")
    assert code == Exit.DONE
    assert err.splitlines()[0].startswith("sent 3 records to orders in ")
    (made,) = producer.made
    assert made.sent == [("orders", value, None, None) for value in (b"a", b"b", b"c")]
    assert made.settings["acks"] == "all"
    assert made.settings["compression"] is None


def test_options_reach_the_producer(producer: type[Producer], send: Send) -> None:
    options = ("--acks", "1", "--compression", "lz4", "--partitioner", "murmur2", "--quiet")
    more = ("--partition", "3", "--key-separator", ":", "--delimiter", r"\0")
    assert send(b"k:v:w\0:x", *options, *more) == (Exit.DONE, "")
    (made,) = producer.made
    assert made.sent == [("orders", b"v:w", b"k", 3), ("orders", b"x", b"", 3)]
    chosen = {name: made.settings[name] for name in ("acks", "compression", "partitioner")}
    assert chosen == {"acks": 1, "compression": "lz4", "partitioner": "murmur2"}


def test_acks_0_never_claims_that_records_are_stored(producer: type[Producer], send: Send) -> None:
    producer.outcomes = {b"b": FULL}
    assert "the first 1 records were accepted by a broker;" in send(b"a\nb\n", "--acks", "0")[1]


def test_failure_stops_immediately_and_reports_where_to_resume(
    producer: type[Producer], send: Send
) -> None:
    producer.outcomes = {b"b": FULL}
    code, err = send(b"a\nb\nc\nd\n")
    assert code == Exit.FAILED
    assert err == (
        "ringlog produce: the disk is full; the first 1 records are stored; resume at record 2; "
        "to resume, run: ringlog produce orders input --skip 1\n"
    )


def test_records_stored_after_a_failure_are_reported_as_duplicates(
    producer: type[Producer], send: Send
) -> None:
    producer.outcomes, producer.ended = {b"b": FULL}, False
    code, err = send(b"a\nb\nc\nd\n")
    assert code == Exit.FAILED
    assert err.endswith(
        "resume at record 2; 2 of the later records are stored too and would be duplicated; "
        "to resume, run: ringlog produce orders input --skip 1\n"
    )


def test_unknown_outcome_exits_5(producer: type[Producer], send: Send) -> None:
    producer.outcomes = {b"b": UNKNOWN}
    code, err = send(b"a\nb\n")
    assert code == Exit.UNKNOWN
    assert "resume at record 2; that record and later ones may already be stored" in err


def test_failure_followed_by_unknown_outcomes_exits_5(producer: type[Producer], send: Send) -> None:
    producer.outcomes, producer.ended = {b"b": FULL, b"c": UNKNOWN}, False
    code, err = send(b"a\nb\nc\n")
    assert code == Exit.UNKNOWN
    assert "the disk is full" in err
    assert "resume at record 2; that record and later ones may already be stored" in err


def test_line_without_a_key_is_reported(producer: type[Producer], send: Send) -> None:
    code, err = send(b"k:v\nnone\nk:w\n", "--key-separator", ":")
    assert code == Exit.USAGE
    assert "line 2 of the input does not contain b':'" in err
    assert "the first 1 records are stored; resume at record 2" in err


def test_send_error_stops_and_counts_the_records_sent(producer: type[Producer], send: Send) -> None:
    producer.raises = {b"c": NoBrokerReachable("nobody")}
    code, err = send(b"a\nb\nc\n")
    assert code == Exit.UNREACHABLE
    assert "nobody; the first 2 records are stored; resume at record 3" in err


def test_error_before_any_send_has_no_resume_hint(producer: type[Producer], send: Send) -> None:
    producer.raises = {b"a": UnknownTopic("no topic 'orders'", hint="make it")}
    assert send(b"a\n") == (Exit.REFUSED, "ringlog: no topic 'orders'; make it\n")


def test_ctrl_c_waits_for_in_flight_records_and_reports_where_to_resume(
    producer: type[Producer], send: Send
) -> None:
    producer.raises = {b"c": KeyboardInterrupt()}
    code, err = send(b"a\nb\nc\n")
    assert code == Exit.INTERRUPTED
    assert err == (
        "ringlog produce: interrupted; the first 2 records are stored; resume at record 3; "
        "to resume, run: ringlog produce orders input --skip 2\n"
    )
    assert producer.made[0].closed_within[0] == produce.INTERRUPTED_TIMEOUT_S


def test_ctrl_c_after_an_error_reports_where_to_resume(
    producer: type[Producer], send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The interrupt arrives while the command waits for records sent before the invalid line."""
    finish, interrupts = DeliveryTracker.finish, [KeyboardInterrupt()]

    def interrupted(tracker: DeliveryTracker) -> None:
        if interrupts:
            raise interrupts.pop()
        finish(tracker)

    monkeypatch.setattr(DeliveryTracker, "finish", interrupted)
    producer.ended = False
    code, err = send(b"k:v\nnone\n", "--key-separator", ":", "--quiet")
    assert code == Exit.INTERRUPTED
    assert err == (
        "ringlog produce: interrupted; the first 1 records are stored; resume at record 2; "
        "to resume, run: ringlog produce orders input --key-separator : --quiet "
        "--bad-rows _bad-rows.jsonl --skip 1\n"
    )


def test_reads_standard_input_by_default(
    producer: type[Producer], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = tmp_path / "input"
    path.write_bytes(b"x\ny\n")
    with contextlib.ExitStack() as stack:
        stream = stack.enter_context(path.open("rb"))
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(stream))
        assert main(["produce", "orders", "--quiet"]) == Exit.DONE
    assert [value for _topic, value, *_ in producer.made[0].sent] == [b"x", b"y"]


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ((), Exit.USAGE, "Missing argument 'TOPIC'"),
        (("t", "--acks", "2"), Exit.USAGE, "Invalid value for '--acks'"),
        (("t", "--partition", "-1"), Exit.USAGE, "Invalid value for '--partition'"),
        (("t", "--compression", "zip"), Exit.USAGE, "Invalid value for '--compression'"),
        (("t", "--key", "k", "--key-field", "id"), Exit.USAGE, "both set the key"),
        (("t", "--header", "name"), Exit.USAGE, "does not have the form NAME=VALUE"),
        (("t", "--encoding", "base64"), Exit.USAGE, "unknown encoding"),
        (("t", "--delimiter", ""), Exit.USAGE, "--delimiter is empty"),
        (("t", "--delimiter", r"\q"), Exit.USAGE, "unknown escape sequence"),
        (("t", "--file", "/nowhere/at/all"), Exit.REFUSED, "/nowhere/at/all: No such file"),
    ],
)
def test_invalid_arguments_are_usage_errors(
    options: tuple[str, ...], code: Exit, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["produce", *options]) == code
    assert text in capsys.readouterr().err
