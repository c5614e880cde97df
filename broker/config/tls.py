"""Loads the certificate of a TLS server: the Kafka listener or the console."""

import ssl

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.config.credentials import check_key_file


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
