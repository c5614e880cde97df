"""Loads the certificate of a TLS server, and finds out when certificates expire."""

import base64
import re
import ssl
from datetime import UTC, datetime

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.config.credentials import check_key_file
from ringlog.storage.errors import StorageError
from ringlog.storage.fs.cross_platform import read_certificate_file

DAY_MS = 86_400_000
EXPIRY_WARNING_MS = 14 * DAY_MS
"""Warnings begin this long before a certificate expires. `deploy/alerts.yml` has the same value."""

_PEM = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]+)-----END")
_VERSION_TAG, _UTC_TIME_TAG = 0xA0, 0x17


def server_context(certificate: str, key: str, key_setting: str) -> ssl.SSLContext:
    """Read a certificate and its key, or raise ConfigError that names `key_setting`."""
    check_key_file(key, key_setting)

    def refuse_passphrase() -> str:  # OpenSSL would ask for it on the terminal
        raise ConfigError(
            f"{key_setting}: {key} is encrypted with a passphrase",
            hint="decrypt it with openssl pkey, and keep the result in a file with mode 0600",
        )

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0
    try:
        context.load_cert_chain(certificate, key, refuse_passphrase)
    except OSError as error:
        raise ConfigError(
            f"cannot use the TLS certificate {certificate} with the key {key}: "
            + reason_of(error, "one of them is not in PEM format"),
            hint="give a PEM file with the certificate chain, and one with its private key",
        ) from None
    return context


def reason_of(error: OSError, default: str) -> str:
    """Return the reason for a TLS or file error in plain words."""
    text = error.reason if isinstance(error, ssl.SSLError) else error.strerror
    return text.lower().replace("_", " ") if text else default


def expiry_times_ms(path: str) -> list[int]:
    """Return when each certificate in a PEM file expires, or nothing if the file is unusable.

    The `ssl` module decodes only the certificates of peers and of CAs, so this reads the `notAfter`
    field itself (RFC 5280, section 4.1).
    """
    try:
        return [
            _not_after_ms(base64.b64decode(one))
            for one in _PEM.findall(read_certificate_file(path))
        ]
    except StorageError, ValueError, IndexError:
        return []


def expiry_warning(name: str, expires_ms: int, now_ms: int) -> str:
    """Return a warning if the certificate in the setting `name` expires soon, or else ""."""
    if expires_ms - now_ms >= EXPIRY_WARNING_MS:
        return ""
    what = "expires" if now_ms < expires_ms else "expired"
    when = datetime.fromtimestamp(expires_ms // 1000, UTC)
    return f"the TLS certificate in {name} {what} on {when:%Y-%m-%d at %H:%M} UTC; renew it"


def _not_after_ms(der: bytes) -> int:
    signed_part = _elements(_elements(der)[0][1])[0][1]
    fields = [content for tag, content in _elements(signed_part) if tag != _VERSION_TAG]
    tag, text = _elements(fields[3])[1]  # the validity follows the serial, algorithm and issuer
    if tag == _UTC_TIME_TAG:
        text = (b"19" if text >= b"50" else b"20") + text
    return int(datetime.strptime(text.decode(), "%Y%m%d%H%M%S%z").timestamp()) * 1000


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split DER data into the tag and content of each top-level element."""
    found, position = [], 0
    while position < len(der):
        tag, size, start = der[position], der[position + 1], position + 2
        if size > 0x80:  # the low bits count the bytes that hold the size
            start += size - 0x80
            size = int.from_bytes(der[position + 2 : start])
        position = start + size
        found.append((tag, der[start:position]))
    return found
