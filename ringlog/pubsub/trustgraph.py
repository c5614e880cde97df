"""Run unchanged TrustGraph processors on ringlog.

TrustGraph has no way to register a backend, so this module replaces its factory function.
"""

import argparse
import asyncio
import dataclasses
import functools
import importlib
import os
import sys
from collections.abc import Callable
from typing import Any

from ringlog.pubsub.aio import get_async_pubsub
from ringlog.pubsub.config import Config
from ringlog.pubsub.sync import PubSub, check_max_attempts, get_pubsub

_originals: dict[str, Callable[..., Any]] = {}


class _BlockingBackend:
    """The backend of TrustGraph 2.3 to 2.7: blocking, except for the topic lifecycle."""

    def __init__(self, pubsub: PubSub) -> None:
        self._pubsub = pubsub

    def __getattr__(self, name: str) -> object:
        method = getattr(self._pubsub, name)
        if name not in ("create_topic", "ensure_topic", "delete_topic", "topic_exists"):
            return method
        return lambda topic: asyncio.to_thread(method, topic)


def install_into_trustgraph(*, max_attempts: int = 250, **config: object) -> None:
    """Make ringlog the default backend of TrustGraph. Call it before creating a processor.

    It also adds the flags `--ringlog-bootstrap-servers` and `--ringlog-credentials` to processors.
    A processor that selects one of TrustGraph's own backends (pulsar, rabbitmq or kafka) gets that.

    Args:
        max_attempts: Dead-letter a message after this many failures. The default lasts about two
            hours, because TrustGraph 2.8 and later also nack a message that hit a rate limit.
        **config: Settings as for `get_pubsub`. A processor's own parameters take precedence.
    """
    check_max_attempts(max_attempts)
    try:
        module = importlib.import_module("trustgraph.base.pubsub")
    except ModuleNotFoundError as error:
        raise ImportError(
            f"Cannot import TrustGraph ({error}). Install it with: pip install trustgraph-base"
        ) from error
    _resolve_schema_names()
    default = config.get("pubsub_backend") or os.environ.get("PUBSUB_BACKEND") or "ringlog"

    def factory(name: str, create: Callable[..., Any]) -> Callable[..., object]:
        def get_backend(**params: object) -> object:
            given = {key: value for key, value in params.items() if value is not None}
            settings = {**config, "pubsub_backend": default, **given}
            if settings["pubsub_backend"] in ("pulsar", "rabbitmq", "kafka"):
                return _originals[name](**settings)
            backend = create(**settings)
            backend.create_consumer = functools.partial(
                backend.create_consumer, max_attempts=max_attempts
            )
            # TrustGraph's own clients put base64 text into `bytes` fields.
            backend.create_producer = functools.partial(backend.create_producer, convert_text=True)
            return backend

        return get_backend

    def add_pubsub_args(parser: argparse.ArgumentParser, *args: object, **kwargs: object) -> None:
        _originals["add_pubsub_args"](parser, *args, **kwargs)
        parser.set_defaults(pubsub_backend=default)
        parser.add_argument(
            "--ringlog-bootstrap-servers",
            default=Config.load(config).ringlog_bootstrap_servers,
            help="ringlog brokers, as HOST:PORT,... (env: RINGLOG_BOOTSTRAP_SERVERS)",
        )
        parser.add_argument(
            "--ringlog-credentials",
            default=Config.load(config).ringlog_credentials,
            help="ringlog key file (env: RINGLOG_CREDENTIALS)",
        )

    replacements = {
        "get_pubsub": factory("get_pubsub", lambda **c: _BlockingBackend(get_pubsub(**c))),
        "get_async_pubsub": factory("get_async_pubsub", get_async_pubsub),
        "add_pubsub_args": add_pubsub_args,
    }
    for name, replacement in replacements.items():
        if (current := getattr(module, name, None)) is not None:
            _originals.setdefault(name, current)
            _replace_everywhere(name, current, replacement)


def _resolve_schema_names() -> None:
    """Define the names that TrustGraph's schemas use in annotations without importing them."""
    exported = vars(importlib.import_module("trustgraph.schema"))
    schemas = {name: cls for name, cls in exported.items() if dataclasses.is_dataclass(cls)}
    for module in {cls.__module__ for cls in schemas.values()}:
        names = vars(sys.modules[module])
        names.update(schemas | names)


def _replace_everywhere(name: str, old: object, new: object) -> None:
    """Replace a function in every module that has imported it by name."""
    for module in list(sys.modules.values()):
        if getattr(module, "__dict__", {}).get(name) is old:
            setattr(module, name, new)
