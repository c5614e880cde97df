"""Run unchanged TrustGraph processors on ringlog.

TrustGraph has no way to register a backend, so this module replaces its factory function.
"""

import argparse
import asyncio
import dataclasses
import importlib
import importlib.util
import os
import re
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from ringlog._extras import install_packages_command
from ringlog.pubsub.aio import get_async_pubsub
from ringlog.pubsub.backends import BACKENDS
from ringlog.pubsub.config import SETTINGS, Config, check_keywords
from ringlog.pubsub.sync import PubSub, check_max_attempts, get_pubsub
from ringlog.pubsub.trustgraph_codec import TrustGraphCodec

_originals: dict[str, Callable[..., Any]] = {}

_OWN_BACKENDS = ("pulsar", "rabbitmq", "kafka")
_SUPPORTED = "1.8 to 2.x"


class _BlockingBackend:
    """The backend of TrustGraph 1.8 to 2.7: blocking, except for the topic lifecycle."""

    def __init__(self, pubsub: PubSub) -> None:
        self._pubsub = pubsub

    def __getattr__(self, name: str) -> object:
        method = getattr(self._pubsub, name)
        if name not in ("create_topic", "ensure_topic", "delete_topic", "topic_exists"):
            return method
        return lambda topic: asyncio.to_thread(method, topic)


def _adapt(backend: Any, serializer: ModuleType, max_attempts: int) -> object:
    """Make a connection convert messages and topic names as TrustGraph's own backends do."""
    producer, consumer = backend.create_producer, backend.create_consumer

    def create_producer(topic: str, schema: type, **options: object) -> object:
        return producer(_generic(topic), TrustGraphCodec(schema, serializer), **options)

    def create_consumer(
        topic: str, subscription: str, schema: type, *args: object, **options: object
    ) -> object:
        options.setdefault("max_attempts", max_attempts)
        codec = TrustGraphCodec[Any](schema, serializer)
        return consumer(_generic(topic), subscription, codec, *args, **options)

    backend.create_producer, backend.create_consumer = create_producer, create_consumer
    return backend


def _generic(topic: object) -> object:
    """Translate a Pulsar URI, which TrustGraph 1.8 accepts in flow definitions."""
    if not isinstance(topic, str):
        return topic
    topic = re.sub("^persistent://tg/config/", "q2/tg/config/", topic)
    return re.sub("^non-persistent://", "q0/", re.sub("^persistent://", "q1/", topic))


def install_into_trustgraph(*, max_attempts: int = 250, **config: object) -> None:
    """Make ringlog the default backend of TrustGraph. Call it before creating a processor.

    It also adds the flags `--ringlog-bootstrap-servers` and `--ringlog-credentials` to processors.
    A processor that selects one of TrustGraph's own backends (pulsar, rabbitmq or kafka) gets that.

    Args:
        max_attempts: Dead-letter a message after this many failures. The default lasts about two
            hours, because TrustGraph 2.8 and later also nack a message that hit a rate limit.
        **config: Settings as for `get_pubsub`. A processor's own parameters take precedence.

    Raises:
        ImportError: TrustGraph is not installed, or its version is not supported.
    """
    check_max_attempts(max_attempts)
    check_keywords("setting", config, SETTINGS)
    module, serializer = _import_trustgraph()
    _resolve_schema_names()
    default = str(config.get("pubsub_backend") or os.environ.get("PUBSUB_BACKEND") or "ringlog")

    def get_backend(name: str, /, **params: object) -> object:
        given = {key: value for key, value in params.items() if value is not None}
        settings = {**config, "pubsub_backend": default, **given}
        if settings["pubsub_backend"] in _OWN_BACKENDS:
            return _originals[name](**settings)
        settings = dict.fromkeys(SETTINGS) | settings  # these are a processor's parsed arguments
        if name == "get_pubsub":
            return _adapt(_BlockingBackend(get_pubsub(**settings)), serializer, max_attempts)
        return _adapt(get_async_pubsub(**settings), serializer, max_attempts)

    def add_args(parser: argparse.ArgumentParser, *args: object, **kwargs: object) -> None:
        _originals["add_pubsub_args"](parser, *args, **kwargs)
        _add_flags(parser, default, Config.load(config))

    replacements = {
        "get_pubsub": lambda **params: get_backend("get_pubsub", **params),
        "get_async_pubsub": lambda **params: get_backend("get_async_pubsub", **params),
        "add_pubsub_args": add_args,
    }
    for name, replacement in replacements.items():
        if (current := getattr(module, name, None)) is not None:
            _originals.setdefault(name, current)
            _replace_everywhere(name, current, replacement)
    if not hasattr(module, "add_pubsub_args"):
        _install_into_early_release(default, add_args, module.get_pubsub)


def _import_trustgraph() -> tuple[ModuleType, ModuleType]:
    """Return the modules that have the backend factory and the serializer."""
    try:
        version = importlib.import_module("trustgraph.base_version").__version__
        if (1, 8) <= tuple(map(int, re.findall(r"\d+", version)[:2])) < (3, 0):
            module = importlib.import_module("trustgraph.base.pubsub")
            has_own = importlib.util.find_spec("trustgraph.base.serialization")
            name = "serialization" if has_own else "pulsar_backend"
            serializer = importlib.import_module(f"trustgraph.base.{name}")
            has_factory = {"get_pubsub", "get_async_pubsub"} & vars(module).keys()
            if has_factory and {"dataclass_to_dict", "dict_to_dataclass"} <= set(vars(serializer)):
                return module, serializer
    except ModuleNotFoundError as error:
        raise ImportError(
            f"Cannot import TrustGraph ({error}). "
            f"Install it with: {install_packages_command('trustgraph-base')}"
        ) from error
    raise ImportError(
        f"ringlog does not know the pub/sub interface of trustgraph-base {version}. It supports "
        f"{_SUPPORTED}. Install one with: {install_packages_command('trustgraph-base>=1.8,<2.12')}"
    )


def _add_flags(parser: argparse.ArgumentParser, default: str, config: Config) -> None:
    parser.set_defaults(pubsub_backend=default)
    for action in parser._actions:  # noqa: SLF001 argparse has no other way to change a flag
        if action.dest == "pubsub_backend" and action.choices:
            action.choices = sorted({*action.choices, *BACKENDS})
    parser.add_argument(
        "--ringlog-bootstrap-servers",
        default=str(config.ringlog_bootstrap_servers),
        help="ringlog brokers, as HOST:PORT,... (env: RINGLOG_BOOTSTRAP_SERVERS)",
    )
    parser.add_argument(
        "--ringlog-credentials",
        default=config.ringlog_credentials,
        help="ringlog key file (env: RINGLOG_CREDENTIALS)",
    )


def _install_into_early_release(
    default: str, add_args: Callable[..., None], get_backend: Callable[..., object]
) -> None:
    """Handle the releases before `add_pubsub_args`, where each program chooses the backend."""
    processor = importlib.import_module("trustgraph.base.async_processor").AsyncProcessor
    _originals.setdefault("add_pubsub_args", processor.add_args)
    processor.add_args = staticmethod(add_args)
    os.environ["PUBSUB_BACKEND"] = default  # the gateway has a parser of its own
    clients = vars(importlib.import_module("trustgraph.clients.base"))  # these always name Pulsar
    clients["get_pubsub"] = lambda **params: get_backend(**params | {"pubsub_backend": default})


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
