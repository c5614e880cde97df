"""The errors that real client libraries raise are told apart."""

import importlib
import json
import socket
import sqlite3
import struct
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from ringlog.client.group.failures.causes import Cause, cause_of

LIMITS = {
    "too-large": "Request too large for m in organization o on tokens per min (TPM): Limit 30000, "
    "Requested 36278.",
    "no-tokens": "Request too large for m in organization o on tokens per min (TPM): Limit 0, "
    "Requested 20.",
    "used-up": "Rate limit reached for m in organization o on tokens per min (TPM): Limit 30000, "
    "Used 29000, Requested 2000.",
    "no-credit": "You exceeded your current quota.",
}


def aws_stream_error(name):
    """Return an exception in AWS's encoding of event streams."""
    fields = {b":message-type": b"exception", b":exception-type": name.encode()}
    headers = b"".join(
        struct.pack(f">B{len(key)}sBH", len(key), key, 7, len(value)) + value
        for key, value in fields.items()
    )
    lengths = struct.pack(">II", 16 + len(headers) + 2, len(headers))
    message = lengths + struct.pack(">I", zlib.crc32(lengths)) + headers + b"{}"
    return message + struct.pack(">I", zlib.crc32(message))


class Answers(BaseHTTPRequestHandler):
    """The path starts with the status and an error code of AWS."""

    def do_GET(self):
        status, _, code = self.path.split("/")[1].partition("-")
        self.answer(int(status), f"<Error><Code>{code}</Code></Error>".encode())

    def answer(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        request = self.rfile.read(int(self.headers["Content-Length"]))
        name = self.path.split("/")[1]
        if name == "model":
            self.answer(200, aws_stream_error(self.path.split("/")[2]))
        elif name == "dynamodb":
            self.answer(400, json.loads(request)["TransactItems"][0]["Put"]["TableName"].encode())
        elif name in LIMITS:
            self.answer(429, json.dumps({"error": {"message": LIMITS[name]}}).encode())
        else:
            self.stream_error(name)

    def stream_error(self, name):
        """Begin a stream, and end it with this error."""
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


def aws_client(service, url):
    import boto3
    from botocore.config import Config

    return boto3.client(
        service,
        endpoint_url=url,
        region_name="us-east-1",
        aws_access_key_id="a",
        aws_secret_access_key="b",
        config=Config(retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy"),
    )


def test_boto3(url):
    from botocore.retries.standard import ThrottledRetryableChecker

    s3 = aws_client("s3", url)
    expected = {
        "403-SignatureDoesNotMatch": Cause.UNREACHABLE,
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


@pytest.mark.parametrize(
    ("code", "reasons", "cause"),
    [
        ("InvalidSignatureException", [], Cause.UNREACHABLE),
        ("AccessDeniedException", [], Cause.UNKNOWN),
        ("TransactionCanceledException", ["None", "ThrottlingError"], Cause.UNREACHABLE),
        ("TransactionCanceledException", ["ConditionalCheckFailed"], Cause.INVALID_REQUEST),
    ],
)
def test_dynamodb_answers_400_to_everything(url, code, reasons, cause):
    answer = json.dumps({"__type": code, "CancellationReasons": [{"Code": one} for one in reasons]})
    items = [{"Put": {"TableName": answer, "Item": {}}}]
    with closing(aws_client("dynamodb", f"{url}/dynamodb")) as client:
        assert cause_in(client.transact_write_items, TransactItems=items) is cause


def test_an_error_inside_an_aws_stream_is_an_outage_if_its_model_has_such_a_status(url):
    with closing(aws_client("bedrock-runtime", url)) as client:
        call = client.meta.service_model.operation_model("InvokeModelWithResponseStream")
        shapes = call.get_event_stream_output().members
        statuses = {name: one.metadata.get("error", {}) for name, one in shapes.items()}
        assert {"throttlingException", "serviceUnavailableException"} < set(statuses)
        for name in set(statuses) - {"chunk"}:
            stream = client.invoke_model_with_response_stream(modelId=name, body=b"{}")["body"]
            with closing(stream):
                is_outage = statuses[name]["httpStatusCode"] in {408, 429, 503}
                assert (cause_in(list, stream) is Cause.UNREACHABLE) == is_outage, name


@pytest.mark.parametrize("name", LIMITS)
def test_a_models_429_blames_only_a_request_that_can_never_pass(url, name):
    import httpx2
    import openai

    cause = Cause.INVALID_REQUEST if name == "too-large" else Cause.UNREACHABLE
    http = httpx2.Client(trust_env=False)
    options = {"base_url": f"{url}/{name}", "api_key": "a", "max_retries": 0}
    with openai.Client(http_client=http, **options) as client:
        assert cause_in(client.chat.completions.create, model="m", messages=[]) is cause
        assert cause_in(http.post(f"{url}/{name}", json={}).raise_for_status) is cause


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
