"""The errors that real client libraries raise are told apart."""

import importlib
import json
import socket
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from ringlog.client.group.failures.causes import Cause, cause_of


class Answers(BaseHTTPRequestHandler):
    """The path starts with the status and an error code of AWS."""

    def do_GET(self):
        status, _, code = self.path.split("/")[1].partition("-")
        body = f"<Error><Code>{code}</Code></Error>".encode()
        self.send_response(int(status))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        """Begin a stream, and end it with the error that the path names."""
        self.rfile.read(int(self.headers["Content-Length"]))
        name = self.path.split("/")[1]
        data = json.dumps({"type": "error", "error": {"type": name, "code": name, "message": "no"}})
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        self.wfile.write(f"event: error\ndata: {data}\n\n".encode())

    def do_CONNECT(self):
        """Refuse a tunnel, with the port as the status."""
        self.send_error(int(self.path.partition(":")[2]))

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def url():
    with HTTPServer(("127.0.0.1", 0), Answers) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def cause_in(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except Exception as error:  # noqa: BLE001 each library has its own classes
        return cause_of(error, ())
    pytest.fail("the call has succeeded")


def test_boto3(url):
    import boto3
    from botocore.config import Config
    from botocore.retries.standard import ThrottledRetryableChecker

    s3 = boto3.client(
        "s3",
        endpoint_url=url,
        region_name="us-east-1",
        aws_access_key_id="a",
        aws_secret_access_key="b",
        config=Config(retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy"),
    )
    expected = {
        "503-SlowDown": Cause.UNREACHABLE,
        "400-ThrottlingException": Cause.UNREACHABLE,
        **{
            f"400-{code}": Cause.UNREACHABLE
            for code in ThrottledRetryableChecker._THROTTLED_ERROR_CODES
        },
        "400-UnrecognizedClientException": Cause.UNREACHABLE,
        "400-RequestExpired": Cause.UNREACHABLE,
        "400-ExpiredToken": Cause.UNREACHABLE,
        "400-EntityTooLarge": Cause.INVALID_REQUEST,
        "404-NoSuchKey": Cause.UNKNOWN,
    }
    with closing(s3):
        assert {one: cause_in(s3.get_object, Bucket=one, Key="k") for one in expected} == expected


def test_requests_with_retries(url):
    import requests
    from urllib3 import Retry

    with requests.Session() as session:
        session.trust_env = False
        retries = Retry(1, status_forcelist=[500, 503])
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retries))
        assert cause_in(session.get, f"{url}/503") is Cause.UNREACHABLE
        assert cause_in(session.get, f"{url}/500") is Cause.UNKNOWN


def test_httpx2(url):
    import httpx2

    with httpx2.Client(trust_env=False) as client:
        for status in (401, 408, 520, 529):
            assert cause_in(client.get(f"{url}/{status}").raise_for_status) is Cause.UNREACHABLE
        assert cause_in(client.get(f"{url}/403").raise_for_status) is Cause.UNKNOWN
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"http://127.0.0.1:{silent.getsockname()[1]}"
            assert cause_in(client.get, address, timeout=0.01) is Cause.UNREACHABLE


@pytest.mark.parametrize("name", ["httpx", "httpx2"])
def test_a_proxy_that_refuses_a_tunnel(url, name):
    with importlib.import_module(name).Client(proxy=url, trust_env=False) as client:
        assert cause_in(client.get, "https://127.0.0.1:503") is Cause.UNREACHABLE
        assert cause_in(client.get, "https://127.0.0.1:403") is Cause.UNKNOWN


@pytest.mark.parametrize(
    ("library", "name", "cause"),
    [
        ("anthropic", "overloaded_error", Cause.UNREACHABLE),
        ("anthropic", "rate_limit_error", Cause.UNREACHABLE),
        ("anthropic", "invalid_request_error", Cause.UNKNOWN),
        ("openai", "server_overloaded", Cause.UNREACHABLE),
        ("openai", "rate_limit_exceeded", Cause.UNREACHABLE),
        ("openai", "invalid_request", Cause.UNKNOWN),
    ],
)
def test_an_error_inside_a_models_stream(url, library, name, cause):
    import httpx2

    module = importlib.import_module(library)
    options = {"base_url": f"{url}/{name}", "api_key": "a", "max_retries": 0}
    request = {"model": "m", "max_tokens": 1, "messages": [], "stream": True}
    with module.Client(http_client=httpx2.Client(trust_env=False), **options) as client:
        calls = client.messages if library == "anthropic" else client.chat.completions
        with calls.create(**request) as stream:
            assert cause_in(list, stream) is cause


def test_grpc():
    import grpc

    def abort(request, context):
        context.abort(grpc.StatusCode[request.decode()], "")

    methods = {"Call": grpc.unary_unary_rpc_method_handler(abort)}
    handlers = [grpc.method_handlers_generic_handler("test", methods)]
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, handlers, options=[("grpc.max_receive_message_length", 100)])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            call = channel.unary_unary("/test/Call")
            assert cause_in(call, b"RESOURCE_EXHAUSTED") is Cause.UNREACHABLE
            assert cause_in(call, b"DEADLINE_EXCEEDED") is Cause.UNREACHABLE
            assert cause_in(call, b"INTERNAL") is Cause.UNKNOWN
            assert cause_in(call, bytes(200)) is Cause.INVALID_REQUEST
            server.stop(0).wait()
            assert cause_in(call, b"OK") is Cause.UNREACHABLE


def test_sqlite_through_sqlalchemy(tmp_path):
    import sqlalchemy

    path = tmp_path / "db"
    engine = sqlalchemy.create_engine(f"sqlite:///{path}", connect_args={"timeout": 0})
    with engine.connect() as connection, closing(sqlite3.connect(path)) as other:
        assert cause_in(connection.exec_driver_sql, "SELECT prise") is Cause.UNKNOWN
        other.execute("BEGIN EXCLUSIVE")
        assert cause_in(connection.exec_driver_sql, "CREATE TABLE t (a)") is Cause.UNREACHABLE
    engine.dispose()
