"""The table of backends. An adapter and its client library are imported on first use."""

import importlib
from typing import TYPE_CHECKING

from ringlog._extras import install_command
from ringlog.pubsub.errors import MissingExtra

if TYPE_CHECKING:
    from ringlog.pubsub.backend import Backend

BACKENDS = {
    "ringlog": "RinglogBackend",
    "memory": "MemoryBackend",
    "pulsar": "PulsarBackend",
    "mqtt": "MqttBackend",
    "kafka": "KafkaBackend",
    "rabbitmq": "RabbitMQBackend",
    "redis": "RedisBackend",
}
"""The class of each backend. Its module in this package, and its extra, have the backend's name."""


def load_backend(name: str) -> type[Backend]:
    """Import a backend's class."""
    if name not in BACKENDS:
        raise ValueError(f"Unknown pub/sub backend: {name}. Valid values: {', '.join(BACKENDS)}.")
    try:
        module = importlib.import_module(f"{__name__}.{name}")
    except ModuleNotFoundError as error:
        raise MissingExtra(
            f"The {name} backend needs the module {error.name!r}. "
            f"Install it with: {install_command(name)}",
            name=error.name,
        ) from error
    backend: type[Backend] = getattr(module, BACKENDS[name])
    return backend
