"""The object stores that a backup can use: a directory, or an S3 bucket."""

import importlib.util
import os
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, Protocol

from ringlog._extras import install_command
from ringlog.archive.store_errors import CA_VARIABLE, as_os_error
from ringlog.archive.store_url import URL_HINT, StoreUrl, parse_store_url
from ringlog.client.runtime.config_error import ConfigError
from ringlog.storage.errors import StorageError
from ringlog.storage.fs.cross_platform import read_certificate_file
from ringlog.storage.fs.object_folder import CHUNK_BYTES, ObjectFolder
from ringlog.storage.types import Buffer

PAGE_KEYS = 1_000
"""The most keys that S3 lists or deletes in one request."""

VERSIONS_NOTE = (
    "the bucket has versioning, so deleted objects stay until a lifecycle rule expires their "
    "noncurrent versions"
)

_KEY_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_TIMEOUT = timedelta(minutes=2)
_RETRIES = 5
_WHOLE_BYTES = 1 << 30


class ObjectStore(Protocol):
    """Holds objects that never change. Methods block, and raise OSError."""

    keeps_versions: bool
    """Whether a response has shown that deleted objects stay as noncurrent versions."""

    def create(self, key: str, data: Buffer) -> bool:
        """Store an object durably. Return False if the key is taken, perhaps by this call."""

    def read(self, key: str) -> Buffer:
        """Return an object, or raise FileNotFoundError."""

    def read_range(self, key: str, position: int, size_bytes: int) -> Buffer:
        """Return a part of an object, or less at its end. Raises FileNotFoundError."""

    def chunks(self, key: str) -> Iterator[Buffer]:
        """Yield an object in small pieces, or raise FileNotFoundError."""

    def under(self, prefix: str, after: str = "") -> Iterator[str]:
        """Yield the keys below a folder that sort after `after`, in order."""

    def unordered(self, prefix: str) -> Iterator[str]:
        """Yield the keys in a folder without subfolders, in any order and in little memory."""

    def folders(self) -> list[str]:
        """Return the names of the top folders."""

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects."""


def checked_url(text: str) -> StoreUrl:
    """Parse a URL, and check that a bucket has keys. Raises ConfigError."""
    try:
        url = parse_store_url(text)
    except ValueError as error:
        raise ConfigError(f"the store's URL is invalid: {error}", hint=URL_HINT) from None
    # Without keys, the client would ask the cloud's metadata service.
    if (
        url.bucket
        and "credentials" not in url.options
        and not all(map(os.environ.get, _KEY_VARIABLES))
    ):
        raise ConfigError(
            f"there are no keys for bucket {url.bucket!r}",
            hint=f"set {' and '.join(_KEY_VARIABLES)}, or add the parameter credentials=instance "
            "to the URL to use the role of this machine or pod",
        )
    return url


def open_store(text: str) -> ObjectStore:
    """Return the store at a URL, without contacting it. Raises ConfigError."""
    url = checked_url(text)
    if not url.bucket:
        return ObjectFolder(url.path)
    if importlib.util.find_spec("obstore") is None:
        raise ConfigError("an s3:// URL needs obstore", hint=f"run {install_command('s3')}")
    try:
        return _Bucket(url)
    except (OSError, ValueError) as error:
        hint = f"check the URL, {CA_VARIABLE} and the other AWS_ variables"
        raise ConfigError(f"cannot use bucket {url.bucket!r}: {error}", hint=hint) from None


class _Bucket:
    def __init__(self, url: StoreUrl) -> None:
        from obstore.store import S3Store

        self.keeps_versions = False
        config: Any = {name: url.options[name] for name in url.options.keys() - {"credentials"}}
        config["checksum_algorithm"] = "SHA256"  # a bucket with Object Lock requires one
        if endpoint := config.get("endpoint"):
            config["aws_endpoint_url_s3"] = endpoint  # or the environment's would take precedence
        options: Any = {"allow_http": True, "timeout": _TIMEOUT, **_authorities()}
        with as_os_error():
            self._store = S3Store(
                url.bucket,
                prefix=url.path or None,
                config=config,
                client_options=options,
                retry_config={"max_retries": _RETRIES, "retry_timeout": timedelta(seconds=30)},
            )

    def create(self, key: str, data: Buffer) -> bool:
        from obstore.exceptions import AlreadyExistsError

        with as_os_error():
            try:
                result = self._store.put(key, data, mode="create")
            except AlreadyExistsError:
                return False
        self._note_version(result["version"])
        return True

    def read(self, key: str) -> Buffer:
        pieces = list(self._download(key, _WHOLE_BYTES))
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def read_range(self, key: str, position: int, size_bytes: int) -> Buffer:
        with as_os_error():
            return memoryview(self._store.get_range(key, start=position, length=size_bytes))

    def chunks(self, key: str) -> Iterator[Buffer]:
        return self._download(key, CHUNK_BYTES)

    def _download(self, key: str, piece_bytes: int) -> Iterator[Buffer]:
        """Yield an object, and resume a broken download for as long as that makes progress.

        obstore counts its retries and their time from the first request. On a slow link it would
        give up on every large object, which would then look damaged.
        """
        position = 0
        while True:
            start = position
            options: Any = {"range": {"offset": start}} if start else None
            with as_os_error():
                result = self._store.get(key, options=options)
            self._note_version(result.meta["version"])
            try:
                with as_os_error():
                    for piece in result.stream(min_chunk_size=piece_bytes):
                        position += len(piece)
                        yield memoryview(piece)
                return
            except OSError:
                if position == start and piece_bytes == 1:
                    raise
                piece_bytes = 1  # obstore drops an unfinished piece, which would hide progress

    def _note_version(self, version: str | None) -> None:
        if version not in {None, "", "null"}:
            self.keeps_versions = True

    def under(self, prefix: str, after: str = "") -> Iterator[str]:
        previous = ""
        with as_os_error():
            for page in self._store.list(prefix, offset=after or None, chunk_size=PAGE_KEYS):
                for key in (one["path"] for one in page):
                    # With versioning, SeaweedFS repeats the key after which it should start.
                    if key > after and key != previous:
                        yield key
                    previous = key

    def unordered(self, prefix: str) -> Iterator[str]:
        return self.under(prefix)

    def folders(self) -> list[str]:
        with as_os_error():
            return list(self._store.list_with_delimiter()["common_prefixes"])

    def delete(self, keys: Sequence[str]) -> None:
        with as_os_error():
            self._store.delete(keys)


def _authorities() -> dict[str, bytes]:
    """Return the client option for the certificates that are trusted besides the system's."""
    if not (path := os.environ.get(CA_VARIABLE)):
        return {}
    hint = "give the path of a PEM file with the certificate of the server's authority"
    try:
        data = read_certificate_file(path)
    except StorageError as error:
        raise ConfigError(f"cannot read {CA_VARIABLE}: {error}", hint=hint) from None
    if b"-----BEGIN CERTIFICATE-----" not in data:
        raise ConfigError(f"{CA_VARIABLE}={path} holds no certificate", hint=hint)
    return {"root_certificate": data}
