"""Turns the errors of obstore into ones that name their cause and the next step.

obstore reports every failed connection as "error sending request". The reason is only in the dump
of Rust values that follows its message, so that text is searched.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager

CA_VARIABLE = "AWS_CA_BUNDLE"

_VARYING = re.compile(r" in [\d.]+.?s\b")
"""Parts of an error that differ with each attempt, so that it would be reported again and again."""

_ECHOED = re.compile(r"<(?!Error>|Code>|Message>)([\w-]+)>.*?(?:</\1>|$)")
"""The other elements of an error, in which a server repeats the request with its token."""
_SECRET_PARAMETER = re.compile(r"(?i)((?:token|signature)[=:] ?)[\w%+/=.~-]{16,}")
_SECRET_VARIABLES = ("AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_SECRET_ACCESS_KEY")

_CHECK_KEYS = "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
_CHECK_ENDPOINT = "check the URL's endpoint and region"

_CAUSES = (
    (
        r"InvalidCertificate\( NotValidForName",
        "the server's certificate is for another host name",
        "use a name from the certificate in the URL's endpoint",
    ),
    (
        r"InvalidCertificate\( (Expired|NotValidYet)",
        "the server's certificate has expired, or is not valid yet",
        "renew the certificate, or correct this machine's clock",
    ),
    (
        r"InvalidCertificate\(.*CaUsedAsEndEntity",
        "the server's certificate is that of an authority",
        f"give the server a certificate with CA:FALSE, and name its issuer in {CA_VARIABLE}",
    ),
    (
        r"InvalidCertificate\(",
        "the server's certificate is not trusted",
        f"set {CA_VARIABLE} to a PEM file with the certificate of its authority",
    ),
    (
        r"InvalidMessage\(|AlertReceived\(|PeerIncompatible\(",
        "the TLS handshake failed",
        "check that the endpoint's port serves https://",
    ),
    (r'"dns error"', "the server's host name cannot be resolved", _CHECK_ENDPOINT),
    (
        r"kind: ConnectionRefused",
        "the server refused the connection",
        "check that it is running, and the port of the URL's endpoint",
    ),
    (r"kind: (Host|Network)Unreachable", "there is no route to the server", _CHECK_ENDPOINT),
    (
        r"kind: Timeout|\bTimedOut\b|<Code>RequestTimeout<",
        "the request timed out",
        "check the server's load, and the firewalls and proxies on the way to it",
    ),
    (
        r"<Code>SlowDown<|status: (429|50[234])",
        "the server is overloaded or unavailable",
        "try again later, and check the server's load and any proxy before it",
    ),
    (r"<Code>NoSuchBucket<", "the bucket does not exist", "create it, or correct its name"),
    (
        r"<Code>(PermanentRedirect|AuthorizationHeaderMalformed)<|BareRedirect",
        "the bucket is in another region",
        _CHECK_ENDPOINT,
    ),
    (
        r"<Code>RequestTimeTooSkewed<",
        "this machine's clock differs from the server's",
        "correct the clock",
    ),
    (
        r"<Code>(InvalidAccessKeyId|SignatureDoesNotMatch|ExpiredToken|InvalidToken)<|status: 401",
        "the server does not accept the keys",
        _CHECK_KEYS,
    ),
    (
        r"<Code>InvalidObjectState<",
        "the object is archived",
        "restore it in the bucket, and remove the lifecycle rule that archives objects",
    ),
    (
        r"AccessDenied|status: 403",
        "permission is denied",
        "allow s3:ListBucket and s3:GetObject, and for brokers s3:PutObject and s3:DeleteObject",
    ),
)
"""A pattern, the cause that it shows, and the next step. The first match counts."""


class BucketError(OSError):
    """A failed request whose cause is known."""

    def __init__(self, text: str, hint: str) -> None:
        super().__init__(text)
        self.hint = hint


def without_secrets(text: str) -> str:
    """Remove the tokens and keys that a server has repeated in an error."""
    for secret in filter(None, map(os.environ.get, _SECRET_VARIABLES)):
        text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "...", text)
    return _SECRET_PARAMETER.sub(r"\1...", _ECHOED.sub("", text))


@contextmanager
def as_os_error() -> Iterator[None]:
    """Raise obstore's errors as OSError. Only a missing object is a FileNotFoundError."""
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, FileNotFoundError, NotImplementedError) as error:
        whole = " ".join(str(error).split())
        text = _VARYING.sub("", without_secrets(whole.partition(" Debug source")[0]))[:600]
        for pattern, cause, hint in _CAUSES:
            if re.search(pattern, whole):
                raise BucketError(f"{cause} ({text})", hint) from None
        kind = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
        raise kind(text) from None
