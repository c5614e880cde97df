"""The options and checks of the commands that serve HTTP."""

import logging
import ssl
import time
from collections.abc import Callable
from typing import NamedTuple

import click

from ringlog.broker.config.endpoint import Endpoint, parse_endpoint
from ringlog.broker.config.tls import DAY_MS, expiry_times_ms, expiry_warning, server_context
from ringlog.client.errors import InvalidArgument


class Listening(NamedTuple):
    """The values of `listen_options`, for the server that `name` describes."""

    name: str
    listen: str
    allowed_hosts: tuple[str, ...]
    tls_certificate: str | None
    tls_key: str | None
    insecure: bool

    def checked(self) -> tuple[Endpoint, ssl.SSLContext | None]:
        """Return the address to listen on, and the TLS context if there is a certificate."""
        certificate, key = self.tls_certificate, self.tls_key
        if bool(certificate) != bool(key):
            raise click.UsageError("give both --tls-certificate and --tls-key, or neither")
        tls = server_context(certificate, key, "--tls-key") if certificate and key else None
        try:
            endpoint = parse_endpoint(self.listen, listener=True)
        except ValueError as error:
            cause = str(error).partition(";")[0]  # the rest is advice for a broker
            raise InvalidArgument(f"--listen {cause}", hint="for example 127.0.0.1:8080") from error
        if not (endpoint.is_loopback or self.insecure or tls):
            raise InvalidArgument(
                f"other machines could reach {endpoint}, and the {self.name} would not encrypt",
                hint="listen on 127.0.0.1, give --tls-certificate and --tls-key, or add --insecure "
                "if the network is trusted",
            )
        return endpoint, tls

    def wait_forever(self, log: logging.Logger) -> None:
        """Sleep until a signal ends the process. Warn each day if the certificate expires soon."""
        ends_ms = expiry_times_ms(self.tls_certificate) if self.tls_certificate else []
        while True:
            now_ms = time.time_ns() // 1_000_000
            if ends_ms and (warning := expiry_warning("--tls-certificate", min(ends_ms), now_ms)):
                log.warning("%s, and restart the %s", warning, self.name)
            time.sleep(DAY_MS / 1000)


def listen_options[F: Callable[..., object]](port: int) -> Callable[[F], F]:
    """Return a decorator that adds the options for the fields of `Listening`."""
    options = [
        click.option(
            "--listen",
            default=f"127.0.0.1:{port}",
            show_default=True,
            metavar="HOST:PORT",
            help="Address to serve on. Port 0 picks a free port.",
        ),
        click.option(
            "--allow-host",
            "allowed_hosts",
            multiple=True,
            metavar="NAME",
            help="Also accept this host name or IP address in URLs. Repeatable.",
        ),
        click.option(
            "--tls-certificate", metavar="FILE", help="Serve HTTPS with this certificate (PEM)."
        ),
        click.option("--tls-key", metavar="FILE", help="Its private key (PEM), mode 0600 or 0440."),
        click.option(
            "--insecure",
            is_flag=True,
            help="Allow a --listen address other than loopback without HTTPS, or without a login.",
        ),
    ]

    def decorate(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate
