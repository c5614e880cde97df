"""The transport's errors. Each is both kombu's `OperationalError` and one of the client's."""

from collections.abc import Callable
from functools import wraps

from kombu.exceptions import OperationalError

from ringlog.client.errors import (
    DeliveryExpired,
    DeliveryUnknown,
    ErrorCode,
    MirrorConflict,
    NoBrokerReachable,
    ReadOnly,
    RinglogError,
)


class ConnectionLost(NoBrokerReachable, OperationalError, retriable=True):
    """A consumer cannot continue. This is no TimeoutError, which kombu takes for an idle queue."""


class Unavailable(NoBrokerReachable, DeliveryExpired, OperationalError, retriable=True):
    """The brokers cannot serve the call now. kombu may repeat it."""


class Unconfirmed(DeliveryUnknown, OperationalError):
    """The message may have been stored, so kombu must not send it again."""


class OnStandby(ReadOnly, OperationalError, wire=ErrorCode.READ_ONLY):
    """The site is not the primary."""


def for_kombu[**P, T](call: Callable[P, T]) -> Callable[P, T]:
    """Make a function report passing failures as connection errors, which kombu retries."""

    @wraps(call)
    def translating(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return call(*args, **kwargs)
        except OperationalError:
            raise
        except DeliveryUnknown as error:
            raise Unconfirmed(error.cause, hint=error.hint) from error
        except ReadOnly as error:
            raise OnStandby(error.cause, hint=error.hint) from error
        except RinglogError as error:
            if error.retriable or isinstance(error, TimeoutError | MirrorConflict):
                raise Unavailable(error.cause, hint=error.hint) from error
            raise

    return translating
