"""The error classes, their wire codes and their retry flags."""

import multiprocessing
from typing import Any

import pytest

from ringlog.client import errors
from ringlog.client.errors import (
    BrokerError,
    ClientError,
    DeadlineExceeded,
    DeliveryUnknown,
    ErrorCode,
    ErrorInfo,
    InternalError,
    InvalidArgument,
    NoBrokerReachable,
    NotLeader,
    RecordTooLarge,
    RinglogError,
    error_from,
)
from ringlog.client.record import Record


def subclasses(root: type[RinglogError]) -> list[type[RinglogError]]:
    found = list(root.__subclasses__())
    return found + [deeper for one in found for deeper in subclasses(one)]


def test_error_codes_and_classes_map_one_to_one() -> None:
    codes = [one.error_code for one in BrokerError.__subclasses__()]
    assert sorted(codes) == sorted(code for code in ErrorCode if code is not ErrorCode.OK)


@pytest.mark.parametrize("code", [code for code in ErrorCode if code is not ErrorCode.OK])
def test_error_round_trips_through_its_wire_form(code: ErrorCode) -> None:
    error = error_from(ErrorInfo(int(code), "cause", "hint"))
    assert (error.error_code, error.code) == (code, code.name)
    assert error.info() == ErrorInfo(int(code), "cause", "hint")
    assert str(error) == "cause (hint)"


def test_unknown_code_from_a_newer_broker_keeps_its_number() -> None:
    error = error_from(ErrorInfo(999, "cause"))
    assert isinstance(error, InternalError)
    assert "999" in error.cause
    assert not error.retriable


def test_retry_and_metadata_refresh_flags() -> None:
    assert (NotLeader.retriable, NotLeader.refresh_metadata) == (True, True)
    assert (DeadlineExceeded.retriable, DeliveryUnknown.retriable) == (True, False)
    assert DeliveryUnknown.code == "DeliveryUnknown"


def test_errors_subclass_the_matching_builtin_exceptions() -> None:
    assert issubclass(DeadlineExceeded, TimeoutError)
    assert issubclass(NoBrokerReachable, ConnectionError)
    assert issubclass(InvalidArgument, ValueError)
    assert issubclass(RecordTooLarge, ValueError)


def test_every_error_has_a_docstring_and_is_defined_in_one_module() -> None:
    for one in [*subclasses(BrokerError), *subclasses(ClientError)]:
        assert one.__doc__, one
        # An extra has its own module, and no program catches the errors of a command.
        if not one.__module__.startswith(
            ("ringlog.schemas.", "ringlog.celery.", "ringlog.services.", "ringlog.tools.")
        ):
            assert one.__module__ == errors.__name__, "all errors belong in one module"


def test_copy_keeps_the_cause_but_not_the_traceback() -> None:
    with pytest.raises(errors.BufferFull) as caught:
        raise errors.BufferFull("no room", hint="wait") from KeyError()
    own = errors.own_copy(caught.value)
    assert (type(own), str(own), own.hint) == (errors.BufferFull, "no room (wait)", "wait")
    assert (own.__cause__, own.__traceback__) == (caught.value.__cause__, None)


def test_every_error_can_be_pickled() -> None:
    record = Record("t", 0, 1, 2, None, b"v", ())
    for kind in [*subclasses(BrokerError), *subclasses(ClientError)]:
        more: dict[str, Any] = {"record": record} if kind is errors.DeserializationFailed else {}
        error = kind("cause", hint="hint", **more)
        error.add_note("note")
        parent, child = multiprocessing.Pipe()
        with parent, child:
            child.send(error)
            back = parent.recv()
        assert (type(back), str(back), vars(back)) == (kind, "cause (hint)", vars(error))
