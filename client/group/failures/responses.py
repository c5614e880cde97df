"""Read the response of an HTTP or gRPC server from a client library's exception.

No library is imported. The attributes may be the application's own properties, so any error in
reading them means that there is no response.
"""

import builtins
import re
from contextlib import suppress
from functools import lru_cache
from typing import Any

from ringlog.client.network.engine import wall_ms

_STATUSES = range(100, 600)
_BUILT_IN = frozenset(one for one in vars(builtins).values() if isinstance(one, type))
_HAVE_CODES = {"google", "tornado"}
"""The packages whose integer `code` is a status. In other errors, it can be any number."""
_GRPC_STATUSES = {
    "UNAVAILABLE": 503,
    "DEADLINE_EXCEEDED": 504,
    "RESOURCE_EXHAUSTED": 429,
    "UNAUTHENTICATED": 401,
    "INVALID_ARGUMENT": 400,
}
"""The usual HTTP statuses for gRPC's codes."""
_AWS_STATUSES = {
    **dict.fromkeys(("ExpiredToken", "ExpiredTokenException", "RequestExpired"), 401),
    **dict.fromkeys(("InvalidAccessKeyId", "InvalidClientTokenId", "InvalidToken"), 401),
    **dict.fromkeys(("UnrecognizedClientException", "AuthFailure", "RequestTimeTooSkewed"), 401),
    **dict.fromkeys(("InvalidSignatureException", "SignatureDoesNotMatch", "AuthException"), 401),
    **dict.fromkeys(("IncompleteSignature", "IncompleteSignatureException"), 401),
    **dict.fromkeys(("MissingAuthenticationToken", "MissingAuthenticationTokenException"), 401),
    **dict.fromkeys(("UnauthenticatedException", "InvalidIdentityToken"), 401),
    **dict.fromkeys(("TokenRefreshRequired", "RequestInTheFuture"), 401),
    "AccessDeniedException": 403,
    **dict.fromkeys(("RequestTimeout", "RequestTimeoutException", "ModelTimeoutException"), 408),
    **dict.fromkeys(("ProvisionedThroughputExceededException", "RequestLimitExceeded"), 429),
    **dict.fromkeys(("TooManyRequestsException", "BandwidthLimitExceeded", "SlowDown"), 429),
    **dict.fromkeys(("TransactionInProgressException", "PriorRequestNotComplete"), 429),
    **dict.fromkeys(("LimitExceededException", "ServiceQuotaExceededException"), 429),
    **dict.fromkeys(("RateLimitExceededException", "RequestLimitExceededException"), 429),
    **dict.fromkeys(("APICallRateForCustomerExceeded", "APICallRateForCustomerExceededFault"), 429),
    **dict.fromkeys(("ResourceProvisionedThroughputExceededException", "SlowDownException"), 429),
    **dict.fromkeys(("ProvisionedThroughputExceeded", "ModelNotReadyException"), 429),
    "BadGatewayException": 502,
    **dict.fromkeys(("ServiceUnavailableException", "ServiceUnavailableError"), 503),
    "ServiceTemporarilyUnavailableException": 503,
}
"""AWS sends most of these with the status 400 or 403, like those that are named "Throttling".

Inside a stream they have no status, and may begin with a small letter.
"""
_STREAM_STATUSES = {
    **dict.fromkeys(("overloaded_error", "server_overloaded", "server_is_overloaded"), 529),
    **dict.fromkeys(("rate_limit_error", "rate_limit_exceeded"), 429),
    "service_unavailable_error": 503,
    "timeout_error": 504,
}
"""The errors that Anthropic and OpenAI report inside a stream, which has begun with 200."""
_TOO_LARGE = re.compile(r"Request too large for .*?: Limit [1-9]")
"""OpenAI's 429 for a request that exceeds a whole minute's tokens. A limit of 0 refuses them all.

Other providers word this like a quota that is used up, so their requests must wait.
"""
_IN_MESSAGE = re.compile(r"too many (\d{3}) error responses|^(\d{3}) ")
"""urllib3's `Retry`, and httpx for a proxy that refuses a tunnel, keep the status only there."""


def packages_of(error: object) -> frozenset[str]:
    """Return the top-level packages that define an exception's class and its bases."""
    cls: type = type(error)
    return _packages_of_class(cls)


@lru_cache(maxsize=256)
def _packages_of_class(cls: type) -> frozenset[str]:
    return frozenset(str(kind.__module__).partition(".")[0] for kind in cls.__mro__)


def is_bare(error: BaseException) -> bool:
    """Return True for a built-in exception without added attributes, which can have no response."""
    return type(error) in _BUILT_IN and not error.__dict__


def status_of(error: BaseException) -> int:
    """Return the HTTP status behind an exception, or 0."""
    if is_bare(error):
        return 0
    status = _reported_status(error)
    return 400 if status == 429 and _is_too_large(error) else status


def _is_too_large(error: BaseException) -> bool:
    """Return True if the server says that no wait would let the request pass its rate limit."""
    with suppress(Exception):
        # httpx and requests keep a body here once it is read. Their `text` might read the socket.
        body = getattr(getattr(error, "response", None), "_content", b"")
        return bool(_TOO_LARGE.search(f"{error} {body!r:.1000}"))
    return False


def _reported_status(error: BaseException) -> int:
    packages = packages_of(error)
    with suppress(Exception):
        if "grpc" in packages:
            return _grpc_status(error)
        if "botocore" in packages:
            return _aws_status(error)
        if packages & {"anthropic", "openai"} and (status := _stream_status(error)):
            return status
        is_quoted = "urllib3" in packages or type(error).__name__ == "ProxyError"
        if is_quoted and (found := _IN_MESSAGE.search(str(error))):
            return int(found[1] or found[2])
        for owner in (error, getattr(error, "response", None)):
            for name in ("status_code", "status", "http_status"):
                if isinstance(value := getattr(owner, name, None), int):
                    return value
        if packages & _HAVE_CODES and (code := getattr(error, "code", 0)) in _STATUSES:
            return int(code)
    return 0


def _grpc_status(error: Any) -> int:  # noqa: ANN401 a class of a library that is not imported
    if "larger than max" in (error.details() or ""):  # RESOURCE_EXHAUSTED, but no wait cures it
        return 400
    return _GRPC_STATUSES.get(error.code().name, 0)


def _stream_status(error: BaseException) -> int:
    if getattr(error, "status_code", 200) != 200:
        return 0
    names = (str(getattr(error, name, None)) for name in ("code", "type"))
    return next(filter(None, map(_STREAM_STATUSES.get, names)), 0)


def _aws_status(error: Any) -> int:  # noqa: ANN401 as above
    response = error.response
    # DynamoDB cancels a transaction with a code for each item.
    for part in (response.get("Error", {}), *response.get("CancellationReasons", ())):
        code = part.get("Code") or ""
        code = code[:1].upper() + code[1:]
        if "Throttl" in code:
            return 429
        if code in _AWS_STATUSES:
            return _AWS_STATUSES[code]
    return int(response["ResponseMetadata"]["HTTPStatusCode"])


def retry_after_ms(error: object) -> int:
    """Return the wait that a valid `Retry-After` header asks for, or 0."""
    from email.utils import mktime_tz, parsedate_tz  # slow to import

    with suppress(Exception):
        for owner in (error, getattr(error, "response", None)):
            headers = getattr(owner, "headers", None) or {}
            if value := headers.get("Retry-After") or headers.get("retry-after"):
                date = parsedate_tz(str(value))
                seconds = float(value) if date is None else mktime_tz(date) - wall_ms() / 1000
                return max(0, round(seconds * 1000))
    return 0
