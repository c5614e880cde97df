"""An error of an S3 store names its cause. Every server is on loopback."""

import socket
import ssl
import subprocess
import threading
from contextlib import contextmanager
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer

import pyarrow as pa
import pytest
from obstore.exceptions import GenericError

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.store_errors import as_os_error
from ringlog.archive.stores import open_store
from ringlog.services.delta.table import Table, TableFailed
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.seaweedfs import KEYS


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    for name, value in {**KEYS, "NO_PROXY": f"{HOST},localhost"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    monkeypatch.setattr("ringlog.archive.stores._RETRIES", 0)


@contextmanager
def answering(status, body, tls=None):
    """Yield the port of a server that gives one answer to every request."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, *_):
            pass

    with HTTPServer((HOST, 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def listing(site, endpoint):
    return site.run("backup", "list", "--from", f"s3://bucket?endpoint={endpoint}")


@pytest.fixture
def tls(tmp_path):
    """A server's context, whose certificate is signed by the authority in `ca.pem`."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    signed = f"-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:{HOST}"
    for words in (
        "-keyout ca.key -out ca.pem -subj /CN=authority",
        f"-keyout key -out crt -subj /CN=store {signed} -addext basicConstraints=CA:FALSE",
    ):
        subprocess.run(f"{new} {words}".split(), cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    return tls


def test_a_delta_table_uses_the_authority_and_the_urls_endpoint(tls, tmp_path, monkeypatch):
    with answering(403, "intended", tls) as port, answering(403, "other") as other:
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://{HOST}:{other}")
        with pytest.raises(TableFailed, match="403 Forbidden: intended"):
            Table(f"s3://bucket/table?endpoint=https://{HOST}:{port}", pa.schema([]), [])


def test_certificates(site, tls, tmp_path, monkeypatch):
    (tmp_path / "torn.pem").write_text("-----BEGIN CERTIFICATE-----\nAAAA")
    with answering(200, "<ListBucketResult></ListBucketResult>", tls) as port:
        endpoint = f"https://{HOST}:{port}"
        text = listing(site, endpoint)[1]
        assert ("is not trusted" in text, "set AWS_CA_BUNDLE" in text) == (True, True)
        for name in ("absent.pem", "key", "torn.pem", ""):
            monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / name))
            code, text = listing(site, endpoint)
            assert (code != 0, "AWS_CA_BUNDLE" in text, "traceback" in text) == (True, True, False)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        assert listing(site, endpoint)[0] == 0
        assert "for another host name" in listing(site, f"https://localhost:{port}")[1]


@pytest.mark.parametrize(
    ("status", "code", "cause"),
    [
        (403, "AccessDenied", "permission is denied"),
        (403, "SignatureDoesNotMatch", "does not accept the keys"),
        (403, "RequestTimeTooSkewed", "clock"),
        (403, "InvalidObjectState", "archived"),
        (404, "NoSuchBucket", "the bucket does not exist"),
        (503, "SlowDown", "overloaded"),
        (502, "BadGateway", "unavailable"),
        (301, "PermanentRedirect", "another region"),
    ],
)
def test_a_refusal_is_explained_and_is_not_taken_for_a_missing_object(status, code, cause):
    with answering(status, f"<Error><Code>{code}</Code></Error>") as port:
        archive = Archive(open_store(f"s3://bucket?endpoint=http://{HOST}:{port}"), "cluster")
        with pytest.raises(StoreFailed, match=cause):
            archive.checkpoint(1)


@pytest.mark.parametrize(
    "part", ["<Token-0>{}</Token-0>", "<Message>x-amz-security-token:{}</Message>", "own-token"]
)
def test_an_error_prints_no_token(site, monkeypatch, part):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "own-token")
    echo = part.format("of+the/instance" * 60)
    with answering(400, f"<Error><Code>ExpiredToken</Code>{echo}</Error>") as port:
        text = listing(site, f"http://{HOST}:{port}")[1]
    assert ("ExpiredToken" in text, "own-token" in text, "instance" in text) == (True, False, False)


def test_connections(site, monkeypatch):
    assert "refused the connection" in listing(site, f"http://{HOST}:{free_port()}")[1]
    with answering(200, "") as port:
        assert "TLS handshake failed" in listing(site, f"https://{HOST}:{port}")[1]
    monkeypatch.setattr("ringlog.archive.stores._TIMEOUT", timedelta(milliseconds=100))
    with socket.create_server((HOST, 0)) as silent:
        assert "timed out" in listing(site, f"http://{HOST}:{silent.getsockname()[1]}")[1]


def test_a_name_that_cannot_be_resolved():
    """The text is from obstore 0.12.1. A real attempt would ask the machine's name server."""
    text = 'error sending request\n\nDebug source:\nConnectError(\n    "dns error",\n    Custom {'
    with pytest.raises(OSError, match="host name cannot be resolved"), as_os_error():
        raise GenericError(text)


def test_an_operation_that_the_environment_turns_off_is_an_os_error():
    with pytest.raises(OSError, match="not yet implemented"), as_os_error():
        raise NotImplementedError("Operation not yet implemented")
