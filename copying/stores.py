"""The object stores that a backup can use: a directory, or an S3 bucket."""

import importlib.util
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Protocol

from ringlog.client.runtime.config_error import ConfigError
from ringlog.copying.store_url import URL_HINT, StoreUrl, parse_store_url
from ringlog.storage.fs.object_folder import ObjectFolder
from ringlog.storage.types import Buffer

_KEY_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_VARYING = re.compile(r" in [\d.]+.?s\b|<(RequestId|HostId)>.*?</\1>")
"""Parts of an error that differ with each attempt, so that it would be reported again and again."""


class ObjectStore(Protocol):
    """Holds objects that never change. Methods block, and raise OSError."""

    def create(self, key: str, data: Buffer) -> bool:
        """Store an object durably. Return False if the key is taken, perhaps by this call."""

    def read(self, key: str) -> Buffer:
        """Return an object, or raise FileNotFoundError."""

    def under(self, prefix: str) -> Iterator[str]:
        """Yield the keys below a folder, in any order."""

    def folders(self) -> list[str]:
        """Return the names of the top folders."""

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects."""


def open_store(text: str) -> ObjectStore:
    """Return the store at a URL, without contacting it. Raises ConfigError."""
    try:
        url = parse_store_url(text)
    except ValueError as error:
        raise ConfigError(f"the store's URL is invalid: {error}", hint=URL_HINT) from None
    if not url.bucket:
        return ObjectFolder(url.path)
    if importlib.util.find_spec("obstore") is None:
        raise ConfigError("an s3:// URL needs obstore", hint="run pip install 'ringlog[s3]'")
    # Without keys, obstore would ask the cloud's metadata service.
    if "credentials" not in url.options and not all(map(os.environ.get, _KEY_VARIABLES)):
        raise ConfigError(
            f"there are no keys for bucket {url.bucket!r}",
            hint=f"set {' and '.join(_KEY_VARIABLES)}, or add the parameter credentials=instance "
            "to the URL to use the role of this machine or pod",
        )
    try:
        return _Bucket(url)
    except OSError as error:
        raise ConfigError(f"cannot use bucket {url.bucket!r}: {error}") from None


class _Bucket:
    def __init__(self, url: StoreUrl) -> None:
        from obstore.store import S3Store

        config: Any = {name: url.options[name] for name in url.options.keys() - {"credentials"}}
        if endpoint := config.get("endpoint"):
            config["aws_endpoint_url_s3"] = endpoint  # or the environment's would take precedence
        with _as_os_error():
            self._store = S3Store(
                url.bucket,
                prefix=url.path or None,
                config=config,
                client_options={"allow_http": True, "timeout": timedelta(minutes=2)},
                retry_config={"max_retries": 5, "retry_timeout": timedelta(seconds=30)},
            )

    def create(self, key: str, data: Buffer) -> bool:
        from obstore.exceptions import AlreadyExistsError

        with _as_os_error():
            try:
                self._store.put(key, data, mode="create")
            except AlreadyExistsError:
                return False
        return True

    def read(self, key: str) -> Buffer:
        with _as_os_error():
            return memoryview(self._store.get(key).bytes())

    def under(self, prefix: str) -> Iterator[str]:
        with _as_os_error():
            for page in self._store.list(prefix, chunk_size=1_000):
                yield from (one["path"] for one in page)

    def folders(self) -> list[str]:
        with _as_os_error():
            return list(self._store.list_with_delimiter()["common_prefixes"])

    def delete(self, keys: Sequence[str]) -> None:
        with _as_os_error():
            self._store.delete(keys)


@contextmanager
def _as_os_error() -> Iterator[None]:
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, FileNotFoundError) as error:
        kind = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
        text = " ".join(str(error).partition("\n\nDebug source")[0].split())
        raise kind(_VARYING.sub("", text)[:600]) from None
