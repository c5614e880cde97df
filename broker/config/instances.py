"""Derive the settings of each of a host's brokers from the settings that they share.

Instance 1 has the configured ID and ports. Each further instance adds 1 to the ID, and `PORT_STEP`
to every port. Instance N stores its data in the folder N of `data_dir`. The folder does not depend
on the ID, so a changed `broker_id` is refused by the data directory and starts no empty broker.
"""

import dataclasses
from typing import Any

from ringlog.broker.config.broker import BrokerConfig, setting_names
from ringlog.broker.config.endpoint import Endpoint, parse_endpoint
from ringlog.client.runtime.config_error import ConfigError

PORT_STEP = 10

_LISTENERS = [name for name in setting_names() if name.endswith("listen")]
_ADVERTISED = [name for name in setting_names() if name.endswith("advertise")]


def for_instance(config: BrokerConfig, instance: int | None) -> BrokerConfig:
    """Return the settings of one instance, or `config` if there is none. Raises ConfigError."""
    count = config.brokers_per_host
    if instance is None:
        if count > 1:
            raise ConfigError(
                f"brokers_per_host is {count}, but --instance is not given",
                hint=f"start each broker with its own --instance, from 1 to {count}",
            )
        return config
    if not 1 <= instance <= count:
        raise ConfigError(
            f"there is no instance {instance}, because brokers_per_host is {count}",
            hint="number the instances from 1, and set brokers_per_host to their number",
        )
    if not config.zookeeper:
        raise ConfigError(
            "--instance is given but zookeeper is not set: only a cluster has several brokers",
            hint="set zookeeper, and set broker_id to the ID of this host's first broker",
        )
    _check_ports(config)
    changes: dict[str, Any] = _memory_limits(config)
    changes["broker_id"] = config.broker_id + instance - 1
    changes["data_dir"] = f"{config.data_dir.rstrip('/')}/{instance}"
    if config.ready_file:
        changes["ready_file"] = f"{config.ready_file}.{instance}"
    for name, address in _addresses(config, [*_LISTENERS, *_ADVERTISED]).items():
        changes[name] = str(_shifted(address, instance))
    return dataclasses.replace(config, **changes)


def _addresses(config: BrokerConfig, names: list[str]) -> dict[str, Endpoint]:
    """Return those of the named addresses that are set and have a fixed port."""
    addresses = {
        name: parse_endpoint(text, listener=name in _LISTENERS)
        for name in names
        if (text := getattr(config, name))
    }
    return {name: address for name, address in addresses.items() if address.port}


def _shifted(address: Endpoint, instance: int) -> Endpoint:
    return Endpoint(address.host, address.port + PORT_STEP * (instance - 1))


def _check_ports(config: BrokerConfig) -> None:
    """Refuse in every instance, since otherwise the one that starts later would fail."""
    with_peers = dataclasses.replace(config, peer_listen=str(config.peer_listen_endpoint))
    users: dict[int, list[tuple[Endpoint, str]]] = {}
    for name, first in _addresses(with_peers, _LISTENERS).items():
        for instance in range(1, config.brokers_per_host + 1):
            address, user = _shifted(first, instance), f"{name} of instance {instance}"
            hint = f"each instance adds {PORT_STEP} to the ports, so choose another for {name}"
            if address.port > 65_535:
                raise ConfigError(f"{user} would have port {address.port}", hint=hint)
            for other, other_user in users.setdefault(address.port, []):
                if other.address == address.address or other.is_wildcard or address.is_wildcard:
                    cause = f"{user} and {other_user} would both use port {address.port}"
                    raise ConfigError(cause, hint=hint)
            users[address.port].append((address, user))


def _memory_limits(config: BrokerConfig) -> dict[str, int]:
    """Divide the limits for a whole broker, but leave one connection room for its own limits."""
    lowest = {
        "max_request_bytes": config.max_session_bytes,
        "max_unflushed_bytes": config.max_session_bytes,
        "max_outbound_bytes": 2 * config.max_session_outbound_bytes,  # BUSY begins at half
        "max_memory_topic_bytes": 1 << 20,
        "compaction_memory_bytes": 1 << 20,
    }
    limits = {}
    for name, least in lowest.items():
        total = getattr(config, name)
        limits[name] = max(total // config.brokers_per_host, min(least, total))
    return limits
