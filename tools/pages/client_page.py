"""Fill in the tables of the client reference: an overview, and one page for each client.

The prose is written in the pages. Each table comes from docstrings, and stands between two markers.
Arguments and fields are left to the site's API generator. docs/site/hooks.py reads the tables of
result types, gives each type an entry there, and links these pages to it.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from ringlog import client
from ringlog.broker.groups.state.settings import CHOICES, Settings
from ringlog.client import (
    cluster_info,
    decisions,
    errors,
    group_info,
    health,
    metrics,
    record,
    topic_info,
)
from ringlog.client.admin import inspection
from ringlog.client.admin import sync as admin
from ringlog.client.admin.compaction import CompactedPartition
from ringlog.client.admin.transactions import TransactionInfo
from ringlog.client.consumer import config as consumer_config
from ringlog.client.consumer import sync as consumer
from ringlog.client.fetch import gaps
from ringlog.client.group import config as group_config
from ringlog.client.producer import config as producer_config
from ringlog.client.producer import delivery
from ringlog.client.producer import sync as producer
from ringlog.client.protocol.groups import LIMITS, GroupSettings
from ringlog.client.protocol.health import Problem
from ringlog.client.protocol.record_counts import RecordCount
from ringlog.client.runtime import config
from ringlog.storage import types

_RESULTS: dict[str, tuple[type, ...]] = {
    "Admin": (
        topic_info.CreatedTopic,
        CompactedPartition,
        topic_info.TopicInfo,
        topic_info.PartitionInfo,
        topic_info.AlterPreview,
        cluster_info.ClusterInfo,
        cluster_info.BrokerInfo,
        cluster_info.ClusterStatus,
        cluster_info.BrokerStatus,
        cluster_info.TopicTrouble,
        Problem,
        cluster_info.StopCheck,
        cluster_info.Plan,
        cluster_info.PlanMove,
        RecordCount,
        group_info.GroupListing,
        group_info.GroupInfo,
        group_info.GroupMember,
        group_info.GroupProgress,
        group_info.GroupPause,
        inspection.GroupInspection,
        inspection.OpenRecord,
        inspection.MemberProcess,
        group_info.ResetPreview,
        group_info.ResetMove,
        TransactionInfo,
        group_info.DeadLetter,
        group_info.RedriveResult,
        group_info.DeadLetterCounts,
    ),
    "BatchProducer": (
        delivery.Delivery,
        client.BulkDelivery,
        delivery.RecordMetadata,
        client.Transaction,
        client.ImportJob,
        metrics.ProducerMetrics,
        client.JsonSerializer,
    ),
    "Consumer": (
        record.Record,
        record.Origin,
        types.TopicPartition,
        gaps.Lost,
        health.Health,
        metrics.ConsumerMetrics,
        client.Output,
        decisions.BadRecords,
        decisions.RetryLater,
        decisions.RejectRecord,
    ),
}
"""The result types of each client class, in page order."""

_PUBLIC_MODULES: dict[type, str] = {
    Problem: "ringlog.client.cluster_info",
}
"""The public import path of each result type that is defined in an internal module."""

_UNITS = {
    "batch_size": "records",
    "buffer_memory": "bytes",
    "max_in_flight": "batches",
}
"""Units of the settings whose names do not include one."""

_ARGUMENTS = {"bootstrap": "bootstrap_servers", "group": "group_id"}
"""Config field -> constructor argument, where the names differ."""

_CONSUMER_ARGUMENTS = {
    "retry_backoff_ms": "reconnect_backoff_ms",
    "retry_backoff_max_ms": "reconnect_backoff_max_ms",
}
"""Config field -> `Consumer` argument. `Consumer` uses `retry_backoff_*` for record retries."""

_INTERNAL = {"of"}
"""Methods that are internal although their names have no leading underscore."""

_TABLE = re.compile(r"(<!-- generated:([\w-]+) -->\n).*?(?=<!-- /generated -->)", re.DOTALL)


def client_pages(folder: Path) -> dict[str, str]:
    """Return each page of `folder` with its tables brought up to date, keyed by its file name."""
    clients = (producer.BatchProducer, consumer.Consumer, admin.Admin)
    tables = {
        "plain-calls": _asyncio(),
        "client-settings": _settings(config.ClientConfig, *clients),
        "errors": _errors(),
        "producer-settings": _settings(producer_config.ProducerConfig, producer.BatchProducer),
        "producer-results": _results("BatchProducer"),
        "consumer-settings": _settings(consumer_config.ConsumerConfig, consumer.Consumer),
        "group-settings": _group_settings(),
        "consumer-results": _results("Consumer"),
        "admin-results": _results("Admin"),
    }

    def fill(found: re.Match[str]) -> str:
        return found[1] + "\n".join(["", *tables[found[2]]]).rstrip() + "\n\n"

    names = ("client.md", "producer.md", "consumer.md", "admin.md")
    return {name: _TABLE.sub(fill, (folder / name).read_text(encoding="utf-8")) for name in names}


# -- classes --------------------------------------------------------------------------------


def _results(client_name: str) -> list[str]:
    by_module: dict[str, list[str]] = {}
    for result in _RESULTS[client_name]:
        by_module.setdefault(_public_module(result), []).append(result.__name__)
    rows = (f"| `{module}` | {_choice(names)} |" for module, names in by_module.items())
    return ["| import from | types |", "|---|---|", *rows]


def _summary(cls: object) -> str:
    return " ".join((inspect.getdoc(cls) or "").split("\n\n")[0].split())


def _public_module(cls: type) -> str:
    if cls.__name__ in client.__all__:
        return "ringlog.client"
    return _PUBLIC_MODULES.get(cls, cls.__module__)


def _asyncio() -> list[str]:
    """Render a table of the methods that are not coroutines."""
    lines = ["| class | plain calls |", "|---|---|"]
    for cls in (
        client.AsyncAdmin,
        client.AsyncBatchProducer,
        client.AsyncBulkDelivery,
        client.AsyncConsumer,
        client.AsyncDelivery,
        client.AsyncTransaction,
    ):
        plain = [
            name
            for name, call in inspect.getmembers(cls, inspect.isfunction)
            if not (name.startswith("_") or name in _INTERNAL or inspect.iscoroutinefunction(call))
        ]
        lines.append(f"| `{cls.__name__}` | {_choice(plain) or 'none'} |")
    return [*lines, ""]


# -- settings -------------------------------------------------------------------------------


def _settings(settings: type, *owners: Callable[..., object]) -> list[str]:
    """Render the fields of `settings` as a table, with their default in each client class."""
    lines = [" ".join((ast.get_docstring(_node(settings)) or "").split()), ""]
    names = ["default"] if len(owners) == 1 else [f"in {one.__name__}" for one in owners]
    lines.append(f"| setting | {' | '.join(names)} | unit | meaning |")
    lines.append("|---" * (len(names) + 3) + "|")
    for field, meaning in _fields(_node(settings)):
        name = ast.unparse(field.target)
        name = _ARGUMENTS.get(name, name)
        if name == "ping_ms":
            continue  # not an argument
        defaults = [_default(owner, name) for owner in owners]
        lines.append(f"| `{name}` | {' | '.join(defaults)} | {unit_of(name)} | {meaning} |")
    return [*lines, ""]


def _group_settings() -> list[str]:
    """Render the table of the group-wide settings and the options of each member."""
    lines = [
        "| setting | default | values | unit | meaning |",
        "|---|---|---|---|---|",
    ]
    for field, meaning in _fields(_node(Settings)):
        name = ast.unparse(field.target)
        if name not in GroupSettings.__struct_fields__:  # no consumer can set it
            continue
        low, high = LIMITS.get(name, (0, 0))
        values = f"{low:,} to {high:,}" if high else _choice(CHOICES.get(name, ()))
        default = _shown(getattr(Settings().wire(), name))
        lines.append(f"| `{name}` | {default} | {values} | {unit_of(name)} | {meaning} |")
    for field, meaning in _fields(_node(group_config.GroupConfig)):
        if (name := ast.unparse(field.target)) in group_config.OPTIONS:
            values = _choice(group_config.ACK_POLICIES if name == "ack_policy" else ())
            default = _default(consumer.Consumer, name)
            lines.append(f"| `{name}` | {default} | {values} | {unit_of(name)} | {meaning} |")
    return [*lines, ""]


def _choice(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def _default(owner: Callable[..., object], name: str) -> str:
    if owner is consumer.Consumer and name in _CONSUMER_ARGUMENTS:
        name = _CONSUMER_ARGUMENTS[name]
        return f"{_default(owner, name)} (`{name}`)"
    parameter = inspect.signature(owner).parameters.get(name)
    return "-" if parameter is None else _shown(parameter.default)


def _shown(value: object) -> str:
    return f"{value:,}" if type(value) is int else f"`{value!r}`"


def unit_of(name: str) -> str:
    """Return the unit of the named setting, or an empty string if it has none."""
    if name.endswith("_ms"):
        return "ms"
    return "bytes" if name.endswith("_bytes") else _UNITS.get(name, "")


# -- errors ---------------------------------------------------------------------------------


def _errors() -> list[str]:
    lines = [
        "| error | code | retriable | meaning |",
        "|---|---|---|---|",
    ]
    for depth, cls in _tree(errors.RinglogError, 0):
        meaning = _summary(cls)
        also = [base.__name__ for base in cls.__bases__ if base.__module__ == "builtins"]
        if also and also != ["Exception"]:
            meaning += f" Also a `{also[0]}`."
        retriable = "yes" if cls.retriable else "no"
        name = f"{'· ' * depth}`{cls.__name__}`"
        code = f"`{cls.code}`"
        if issubclass(cls, errors.BrokerError) and cls is not errors.BrokerError:
            code += f" ({int(cls.error_code)})"
        lines.append(f"| {name} | {code} | {retriable} | {meaning} |")
    return lines


def _tree(
    cls: type[errors.RinglogError], depth: int
) -> Iterator[tuple[int, type[errors.RinglogError]]]:
    yield depth, cls
    for subclass in cls.__subclasses__():
        if subclass.__module__ == errors.__name__:
            yield from _tree(subclass, depth + 1)


# -- source parsing -------------------------------------------------------------------------


def _node(cls: type) -> ast.ClassDef:
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    if not isinstance(node, ast.ClassDef):
        raise TypeError(f"{cls} is not a class")
    return node


def _fields(node: ast.ClassDef) -> Iterator[tuple[ast.AnnAssign, str]]:
    """Yield each annotated field of a class with its docstring."""
    for index, field in enumerate(node.body):
        if isinstance(field, ast.AnnAssign):
            follows = node.body[index + 1] if index + 1 < len(node.body) else None
            meaning = ""
            if isinstance(follows, ast.Expr) and isinstance(follows.value, ast.Constant):
                meaning = " ".join(str(follows.value.value).split()).replace("|", r"\|")
            yield field, meaning
