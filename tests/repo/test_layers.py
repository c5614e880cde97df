"""Run the architecture rules of `layer_rules.py` on every source file.

Each rule is also run on code that violates it, to show that the rule can fail.
"""

import re
from collections.abc import Callable
from graphlib import TopologicalSorter

import pytest

from tests.repo import layer_rules
from tests.repo.source_tree import LAYERS, ROOT, Source, assert_none, files, parse, python_files
from tests.repo.violations import violations

Rule = Callable[[Source], list[str]]


@pytest.mark.parametrize("rule", layer_rules.RULES, ids=lambda rule: rule.__name__)
def test_no_source_violates_the_rule(rule: Rule) -> None:
    assert_none(violations()[rule])


def test_product_sources_are_found() -> None:
    folders = {name.partition("/")[0] for name in python_files()}
    assert {"storage", "client", "broker"} <= folders


def test_modules_of_the_consumer_import_each_other_without_a_cycle() -> None:
    """Imports for type checking count too, because a reader must follow them."""
    imports = {
        name.removesuffix(".py").replace("/", "."): re.findall(
            r"from ringlog\.([\w.]+) import", (ROOT / name).read_text()
        )
        for name in python_files()
        if name.startswith(("client/consumer/", "client/group/"))
    }
    assert "client.group.busy_keys" in imports["client.group.member"]
    TopologicalSorter(imports).prepare()  # raises CycleError, which names the modules


def test_io_module_entries_are_well_formed() -> None:
    for path, (granted, reason) in layer_rules.IO_MODULES.items():
        assert path.split("/")[0] in LAYERS
        assert set(granted.split()) <= {"*", *layer_rules.IO_LIBRARIES}
        assert len(reason) > 5


def test_listed_io_modules_exist() -> None:
    assert_none([path for path in layer_rules.IO_MODULES if path not in files()])


def test_every_package_has_a_place_in_the_import_order():
    packages = {tuple(name.split("/")[:2]) for name in files() if name.count("/") > 1}
    assert_none(
        [
            f"{layer}/{package}"
            for layer, package in packages - {("tools", "stubs")}
            if layer in {*LAYERS, "services", "tools"}
            and package not in layer_rules.PACKAGE_ORDER.get(layer, ())
        ]
    )


PLANTED = [
    (
        layer_rules.package_violations,
        "client/network/connections/pool.py",
        "from ringlog.client import fetch",
    ),
    (
        layer_rules.package_violations,
        "broker/groups/state/acks.py",
        "import ringlog.broker.groups.log",
    ),
    (
        layer_rules.layer_violations,
        "storage/log/partition_log.py",
        "import ringlog.broker.network.reactor",
    ),
    (
        layer_rules.layer_violations,
        "storage/log/partition_log.py",
        "from ringlog.client.protocol.framing import Header",
    ),
    (layer_rules.layer_violations, "storage/log/partition_log.py", "from ringlog import client"),
    (
        layer_rules.layer_violations,
        "client/protocol/framing.py",
        "from ringlog.registry import ring",
    ),
    (layer_rules.layer_violations, "client/protocol/framing.py", "import ringlog.replication"),
    (layer_rules.layer_violations, "replication/raft.py", "from ringlog.client import wire"),
    (layer_rules.layer_violations, "registry/placement/ring.py", "import ringlog.broker"),
    (layer_rules.layer_violations, "broker/server.py", "from ringlog.tools.cli import main"),
    (layer_rules.layer_violations, "broker/server.py", "from tests.cluster import running"),
    (layer_rules.layer_violations, "services/delta/table.py", "import ringlog.queue.session"),
    (layer_rules.layer_violations, "client/record.py", "from ringlog import schemas"),
    (layer_rules.layer_violations, "ringlog/schemas/wire.py", "import ringlog.pubsub"),
    (layer_rules.layer_violations, "ringlog/pubsub/avro.py", "import ringlog.celery"),
    (layer_rules.layer_violations, "ringlog/celery/worker.py", "import ringlog.broker"),
    (layer_rules.layer_violations, "ringlog/queue/session.py", "import ringlog.services"),
    (layer_rules.layer_violations, "tools/cli/topic.py", "import tests"),
    (
        layer_rules.layer_violations,
        "client/protocol/framing.py",
        "def f():\n    import ringlog.broker",
    ),
    (layer_rules.layer_violations, "broker/server.py", "from storage.types import Offset"),
    (layer_rules.library_violations, "registry/placement/ring.py", "import kazoo.client"),
    (layer_rules.library_violations, "client/producer/sync.py", "import zmq"),
    (layer_rules.library_violations, "client/producer/sync.py", "from zmq import Context"),
    (layer_rules.library_violations, "client/batcher.py", "import lz4.frame"),
    (layer_rules.library_violations, "broker/replicas/partition.py", "from crc32c import crc32c"),
    (layer_rules.library_violations, "client/producer/sync.py", "import rich"),
    (layer_rules.library_violations, "broker/server.py", "import click"),
    (layer_rules.file_violations, "storage/log/partition_log.py", "import os\nos.fsync(3)"),
    (layer_rules.file_violations, "storage/log/partition_log.py", "from os import replace"),
    (layer_rules.file_violations, "storage/log/partition_log.py", "import os\nos.path.exists('x')"),
    (layer_rules.file_violations, "storage/log/partition_log.py", "open('x')"),
    (layer_rules.file_violations, "broker/config/broker.py", "from pathlib import Path"),
    (layer_rules.file_violations, "client/runtime/config.py", "import shutil"),
    (layer_rules.io_violations, "broker/replicas/partition.py", "import time"),
    (layer_rules.io_violations, "broker/replicas/partition.py", "from time import monotonic_ns"),
    (
        layer_rules.io_violations,
        "client/runtime/backoff.py",
        "import random\nrandom.randrange(3)",
    ),
    (layer_rules.io_violations, "client/runtime/backoff.py", "from random import randrange"),
    (layer_rules.io_violations, "storage/log/partition_log.py", "import uuid\nuuid.uuid4()"),
    (layer_rules.io_violations, "storage/log/partition_log.py", "import os\nos.urandom(8)"),
    (layer_rules.io_violations, "replication/raft.py", "import threading"),
    (layer_rules.io_violations, "replication/raft.py", "import logging"),
    (layer_rules.io_violations, "broker/network/dispatch.py", "import time"),
    (layer_rules.forbidden_violations, "tools/cli/topic.py", "import pickle"),
    (layer_rules.forbidden_violations, "tools/cli/topic.py", "eval('1')"),
    (layer_rules.forbidden_violations, "tests/unit/x.py", "from marshal import loads"),
    (layer_rules.forbidden_violations, "storage/log/partition_log.py", "yaml.load(text)"),
    (
        layer_rules.forbidden_violations,
        "client/protocol/framing.py",
        "importlib.import_module('x')",
    ),
]


@pytest.mark.parametrize(
    ("rule", "path", "text"), PLANTED, ids=lambda value: value if isinstance(value, str) else ""
)
def test_deliberate_violation_is_detected(rule: Rule, path: str, text: str) -> None:
    assert rule(parse(path, text)) != []


REACTOR = """
import os, time, zmq
from ringlog.client import wire
os.eventfd_write(1, 1)
"""
RETRY = """
import random
from ringlog.storage.types import Offset
def backoff(rng: random.Random) -> float:
    return rng.random()
"""
ALLOWED = [
    ("storage/fs/interface.py", "import os\nos.fsync(3)"),
    ("broker/network/reactor.py", REACTOR),
    ("client/runtime/config.py", "import os\nos.environ.get('X')"),
    ("client/runtime/backoff.py", RETRY),
    ("client/runtime/backoff.py", "from random import Random"),
    ("tools/cli/topic.py", "import click, time\nfrom ringlog.client import Admin\nopen('x')"),
    ("tests/unit/broker/test_x.py", "import tests, zmq\nfrom ringlog.broker import dispatch"),
]


@pytest.mark.parametrize(("path", "text"), ALLOWED)
def test_allowed_code_passes(path: str, text: str) -> None:
    assert [line for rule in layer_rules.RULES for line in rule(parse(path, text))] == []
