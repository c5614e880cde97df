"""The URL of an object store."""

from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

URL_HINT = (
    "use file:///directory, or s3://bucket/prefix with the optional parameters endpoint=URL, "
    "region=NAME and credentials=instance"
)
_OPTIONS = ("endpoint", "region", "credentials")


class StoreUrl(NamedTuple):
    """A directory, or a bucket and a prefix."""

    bucket: str
    """Empty for a directory."""
    path: str
    options: dict[str, str]


def parse_store_url(text: str) -> StoreUrl:
    """Parse a URL, or raise a ValueError that does not repeat it, as it may hold a secret."""
    url = urlsplit(text, allow_fragments=False)
    path, options = unquote(url.path), dict(parse_qsl(url.query, keep_blank_values=True))
    if not (text + path).isprintable() or text != text.strip():
        raise ValueError("it has a control character, or a space at one end")
    if url.scheme == "file":
        if url.netloc or options or not path.startswith("/"):
            raise ValueError("a directory needs three slashes and an absolute path, without a `?`")
        return StoreUrl("", path, {})
    if url.scheme != "s3" or not url.netloc:
        raise ValueError("it names neither a directory nor a bucket")
    endpoint = options.get("endpoint", "https://")
    if {"@", ":"} & set(url.netloc) or "@" in endpoint:
        raise ValueError("keys belong in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, not in it")
    if unknown := options.keys() - _OPTIONS:
        raise ValueError(f"there is no parameter {min(unknown)[:40]!r}")
    if not endpoint.startswith(("http://", "https://")):
        raise ValueError("the endpoint must begin with https:// or http://")
    if options.get("credentials", "instance") != "instance":
        raise ValueError("the only value of credentials is instance")
    path = path.strip("/")
    if path and {"", ".", ".."} & set(path.split("/")):
        raise ValueError("the prefix has an empty or relative part")
    return StoreUrl(url.netloc, path, options)
