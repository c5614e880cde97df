"""A client for the REST API of a schema registry, ringlog's or Confluent's."""

import base64
import http.client
import ipaddress
import os
import ssl
from contextlib import closing, suppress
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlsplit

import msgspec

from ringlog.client.errors import ClientError, InvalidArgument
from ringlog.client.runtime.credentials import CredentialsSource, credentials_from

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
CHALLENGE = 'Basic realm="ringlog"'
"""How ringlog's registry asks for a login. Other registries are never sent a key."""

_MAX_RESPONSE_BYTES = 64 << 20


class SchemaRegistryUnavailable(ClientError, ConnectionError, retriable=True):
    """No registry gave an answer. A change may have been stored."""


class SchemaRefused(ClientError):
    """The registry refused a request. `error_code` is Confluent's, such as 409 or 40403."""

    error_code = 0

    @property
    def is_denied(self) -> bool:
        """Whether a login or a right is missing."""
        return str(self.error_code).startswith(("401", "403"))


class _Failure(msgspec.Struct):
    error_code: int
    message: str = ""


class _Server(NamedTuple):
    is_https: bool
    host: str
    port: int | None
    path: str
    login: str

    @property
    def is_private(self) -> bool:
        """Whether nobody else can read what is sent to it."""
        with suppress(ValueError):
            return self.is_https or ipaddress.ip_address(self.host).is_loopback
        return self.host == "localhost"

    def __str__(self) -> str:
        return f"{self.host}:{self.port or (443 if self.is_https else 80)}"


class SchemaRegistry:
    """The address of a registry. It is thread-safe, and keeps no connection open.

    Args:
        url: `http://HOST:PORT` or `https://HOST:PORT`, optionally with `USER:PASSWORD@`. Separate
            several instances with commas.
        credentials: The key file to log in with, if ringlog's registry asks for a login. The
            default is `$RINGLOG_CREDENTIALS`.
        ca_file: The CA certificates to trust. The default is the system's, or `$SSL_CERT_FILE`.
        timeout: The seconds to wait for each instance.
    """

    def __init__(
        self,
        url: str,
        *,
        credentials: CredentialsSource = None,
        ca_file: str | None = None,
        timeout: float = 15,
    ) -> None:
        self._servers = [_server_of(one.strip()) for one in url.split(",")]
        self._credentials = credentials_from(credentials, os.environ)
        self._timeout = timeout
        self._tls = None
        if any(one.is_https for one in self._servers):
            try:
                self._tls = ssl.create_default_context(cafile=ca_file)
            except OSError as error:
                raise InvalidArgument(f"cannot use ca_file {ca_file!r}: {error}") from None

    def register(self, subject: str, schema: object) -> int:
        """Register an Avro schema, unless the subject has it already, and return its id."""
        body = {"schema": msgspec.json.encode(schema).decode()}
        return int(self.call("POST", "subjects", subject, "versions", body=body)["id"])

    def call(self, method: str, *path: object, query: str = "", body: object = None) -> Any:
        """Send a request to the first instance that answers, and return the decoded response.

        Raises:
            SchemaRefused, SchemaRegistryUnavailable.
        """
        target = "".join(f"/{quote(str(one), safe='')}" for one in path) + (query and f"?{query}")
        data, problems = None if body is None else msgspec.json.encode(body), []
        for server in (servers := self._servers):
            try:
                found = self._ask(server, method, target, data)
            except (OSError, http.client.HTTPException, msgspec.DecodeError) as error:
                problems.append(f"{server}: {error}")
                continue
            self._servers = sorted(servers, key=lambda one: one is not server)
            return found
        raise SchemaRegistryUnavailable(
            f"no schema registry answers ({'; '.join(problems)})",
            hint="check its URL, and that it is running",
        )

    def _ask(self, server: _Server, method: str, target: str, data: bytes | None) -> Any:
        status, challenge, answer = self._send(server, method, target, data)
        hint, key = "", self._credentials
        if status == 401 and challenge == CHALLENGE and not server.login:
            hint = "pass a key file as credentials, or set RINGLOG_CREDENTIALS"
            if key is not None and not server.is_private:
                hint = "a key is sent to another machine only over https"
            elif key is not None:
                hint, server = "", server._replace(login=f"{key.user}:{key.secret_key}")
                status, _, answer = self._send(server, method, target, data)
        if status == 200:
            return msgspec.json.decode(answer)
        try:
            failure = msgspec.json.decode(answer, type=_Failure)
        except msgspec.DecodeError:
            failure = _Failure(status if status in {401, 403} else 500, f"HTTP status {status}")
        if failure.error_code == 500 or status >= 500 or status in {408, 429}:
            raise ConnectionError(failure.message)
        error = SchemaRefused(f"the schema registry refuses: {failure.message}", hint=hint)
        error.error_code = failure.error_code
        raise error

    def _send(
        self, server: _Server, method: str, target: str, data: bytes | None
    ) -> tuple[int, str | None, bytes]:
        headers = {"Accept": CONTENT_TYPE, "Content-Type": CONTENT_TYPE}
        if server.login:
            headers["Authorization"] = f"Basic {base64.b64encode(server.login.encode()).decode()}"
        where, timeout = (server.host, server.port), self._timeout
        with closing(
            http.client.HTTPSConnection(*where, timeout=timeout, context=self._tls)
            if server.is_https
            else http.client.HTTPConnection(*where, timeout=timeout)
        ) as connection:
            connection.request(method, server.path + target, data, headers)
            with connection.getresponse() as response:
                challenge = response.getheader("WWW-Authenticate")
                return response.status, challenge, response.read(_MAX_RESPONSE_BYTES)


def _server_of(url: str) -> _Server:
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme in {"http", "https"} and parts.hostname and url.isascii():
            login = unquote(parts.netloc.rpartition("@")[0])
            path = parts.path.rstrip("/")
            return _Server(parts.scheme == "https", parts.hostname, parts.port, path, login)
    # The URL is left out, because it may hold a password.
    raise InvalidArgument(
        "the schema registry's URL is not valid", hint="for example http://127.0.0.1:8081"
    )
