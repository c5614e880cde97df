"""As much of S3 as the backup uses, over a directory. It counts requests, and can delay them.

Like a bucket with Object Lock, it refuses an upload without a correct checksum.
"""

import base64
import hashlib
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import islice
from pathlib import Path
from typing import Any, Self
from urllib.parse import parse_qsl, urlsplit

from ringlog.archive.stores import PAGE_KEYS
from ringlog.storage.fs.object_folder import ObjectFolder
from ringlog.tools.launch.ports import HOST

KEYS = {"AWS_ACCESS_KEY_ID": "unchecked", "AWS_SECRET_ACCESS_KEY": "unchecked"}
"""The environment that its clients need."""

_KEY = re.compile(r"[\w-]+(/[\w-][\w.-]*)*")
_DETAILS = "<Size>0</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"


class Bucket(ThreadingHTTPServer):
    """Serves on loopback for the duration of a `with` block."""

    request_queue_size = 128

    def __init__(self, folder: Path) -> None:
        super().__init__((HOST, 0), _Handler)
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.objects = ObjectFolder(str(folder))
        self.url = f"s3://bucket?endpoint=http://{HOST}:{self.server_port}"
        self.delay_s = 0.0
        self.may_delete = True
        self.requests: list[str] = []
        """The method of each request so far."""

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ANN401 inherited
        """Report any error but that of a broker that has stopped during a request."""
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


@contextmanager
def bucket_process(folder: Path, delay_ms: int) -> Iterator[str]:
    """Yield the URL of a bucket that does not share this process's GIL."""
    command = [sys.executable, "-m", __name__, str(folder), str(delay_ms)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()


def _serve(folder: str, delay_ms: str) -> None:
    with Bucket(Path(folder)) as bucket:
        bucket.delay_s = int(delay_ms) / 1000
        sys.stdout.write(f"{bucket.url}\n")
        sys.stdout.flush()
        sys.stdin.read()  # until the parent closes the pipe, or dies


class _Handler(BaseHTTPRequestHandler):
    server: Bucket

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        if query := dict(parse_qsl(urlsplit(self.path).query)):
            self._answer(200, f"<ListBucketResult>{self._list(query)}</ListBucketResult>".encode())
            return
        try:
            self._send_object(self._key())
        except FileNotFoundError:
            self._answer(404)

    def _send_object(self, key: str) -> None:
        objects = self.server.objects
        if asked := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            size_bytes = (self.server.folder / key).stat().st_size
            first = int(asked[1])
            last = min(int(asked[2] or size_bytes), size_bytes - 1)
            data = bytes(objects.read_range(key, first, last + 1 - first))
            self._answer(206, data, f"bytes {first}-{last}/{size_bytes}")
        else:
            self._answer(200, bytes(objects.read(key)))

    def _list(self, query: dict[str, str]) -> str:
        objects = self.server.objects
        if "delimiter" in query:
            row = "<CommonPrefixes><Prefix>{}/</Prefix></CommonPrefixes>"
            return "".join(map(row.format, objects.folders()))
        after = query.get("continuation-token") or query.get("start-after", "")
        found = objects.under(_checked(query["prefix"].rstrip("/")), after)
        keys = list(islice(found, PAGE_KEYS))
        rows = [f"<Contents><Key>{key}</Key>{_DETAILS}</Contents>" for key in keys]
        if any(found):
            rows.append(f"<NextContinuationToken>{keys[-1]}</NextContinuationToken>")
        return "".join(rows)

    def do_PUT(self) -> None:
        data = self._body()
        checksum = base64.b64encode(hashlib.sha256(data).digest()).decode()
        if self.headers["x-amz-checksum-sha256"] != checksum:
            self._answer(400, b"<Error><Code>InvalidRequest</Code></Error>")
        else:
            self._answer(200 if self.server.objects.create(self._key(), data) else 412)

    def do_POST(self) -> None:
        keys = [_checked(key) for key in re.findall("<Key>(.*?)</Key>", self._body().decode())]
        row = "<Error><Key>{}</Key><Code>AccessDenied</Code><Message>Denied</Message></Error>"
        if self.server.may_delete:
            self.server.objects.delete(keys)
            row = "<Deleted><Key>{}</Key></Deleted>"
        self._answer(200, f"<DeleteResult>{''.join(map(row.format, keys))}</DeleteResult>".encode())

    def _key(self) -> str:
        return _checked(self.path.removeprefix("/bucket/"))

    def _body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def _answer(self, status: int, body: bytes = b"", content_range: str = "") -> None:
        self.server.requests.append(self.command)
        time.sleep(self.server.delay_s)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if content_range:
            self.send_header("Content-Range", content_range)
        self.send_header("ETag", '"0"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body)


def _checked(key: str) -> str:
    if not _KEY.fullmatch(key):
        raise ValueError(f"{key!r} is not a key of a backup")
    return key


if __name__ == "__main__":
    _serve(*sys.argv[1:])
