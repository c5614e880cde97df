"""Record the documented names of a release, and compare the current code with that record.

The snapshot maps each name to a few facts about it, one name per line. To replace it, run this in a
checkout of the release:

    python -m tests.compat.snapshot
"""

import ast
import enum
import importlib
import inspect
import json
import re
import sys
import tempfile
import textwrap
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from unittest import mock

import click
import kombu

from ringlog.broker.config.broker import BrokerConfig, setting_names
from ringlog.broker.metrics.catalogue import METRICS, PREFIX
from ringlog.client import Admin, Consumer
from ringlog.services.console import app
from ringlog.services.schema_registry.api import ROUTES
from ringlog.tools.cli import cli
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.broker import InProcessBroker

FOLDER = Path(__file__).parent
SNAPSHOT = FOLDER / "api.json"
# A module's API is its `__all__`, or else the names that it defines and that the docs mention.
MODULES = """
    client client.cluster_info client.group_info client.topic_info client.tracing envelope
    django django.outbox idempotency pubsub queue schemas sqlalchemy testing
"""
OTHER_NAMES = {
    "ringlog": ["init", "shutdown"],
    "ringlog.client.record": ["Origin"],
    "ringlog.tools.cli": ["main"],
}
PROTOCOL_METHODS = """
    __enter__ __exit__ __aenter__ __aexit__ __iter__ __next__ __aiter__ __anext__ __await__
    __len__ __contains__ __getitem__ __call__
"""


def literal(value):
    """Spell a value the same way on every machine and after any renaming of internals."""
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, tuple | list):
        return f"[{', '.join(map(literal, value))}]"
    if isinstance(value, Path):
        return repr(str(value))
    if value is None or isinstance(value, bytes | str | int | float):
        return "<python>" if value == sys.executable else repr(value)
    return "<object>"


def describe_constant(value):
    is_message = isinstance(value, str) and " " in value  # Messages may be reworded.
    return {} if is_message or literal(value) == "<object>" else {"value": literal(value)}


def describe_parameters(function, skip=0):
    """Group the parameters by kind, each as `name` or `name=default`."""
    kinds = ["positional", "args", "varargs", "keywords", "varkw"]  # In Parameter.kind order.
    facts = {"args": []}
    for each in list(inspect.signature(function).parameters.values())[skip:]:
        kind = kinds[each.kind]
        if kind.startswith("var"):
            facts[kind] = True
        else:
            default = "" if each.default is each.empty else f"={literal(each.default)}"
            facts.setdefault(kind, []).append(each.name + default)
    return facts


def describe_function(function, skip=0):
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    return {"kind": "async def" if is_async else "def", **describe_parameters(function, skip)}


def instance_attributes(cls):
    """Return the names that the class annotates or that its `__init__` assigns to `self`."""
    names = set(inspect.get_annotations(cls))
    init = vars(cls).get("__init__")
    if inspect.isfunction(init) and not init.__code__.co_filename.startswith("<"):
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(init)))):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                names.update([node.attr] if ast.unparse(node.value) == "self" else [])
    return names


def describe_class(name, cls):
    if issubclass(cls, enum.Enum):
        members = cls.__members__.items()
        return {name: {"kind": "enum"}} | {
            f"{name}.{key}": describe_constant(member.value) for key, member in members
        }
    package = cls.__module__.partition(".")[0]
    bases = [base for base in cls.__mro__ if base.__module__.partition(".")[0] == package]
    facts = {"kind": "class"}
    if issubclass(cls, Exception):
        facts["bases"] = [base.__name__ for base in cls.__mro__[1:-2]]
    if not issubclass(cls, Exception | dict) or inspect.isfunction(cls.__init__):
        facts |= describe_parameters(cls)
    entries = {name: facts}
    attributes = set().union(*map(instance_attributes, bases))
    for key in sorted(attributes.union(*map(vars, bases))):
        if key.startswith("_") and key not in PROTOCOL_METHODS.split():
            continue
        member = inspect.getattr_static(cls, key, property())
        if type(member).__name__ == "_Missing":
            continue  # A method of Kafka's clients, which only raises AttributeError.
        if isinstance(member, classmethod | staticmethod) or inspect.isfunction(member):
            skip = int(inspect.isfunction(member))  # Leave out `self`.
            entries[f"{name}.{key}"] = describe_function(getattr(cls, key), skip)
            continue
        facts.setdefault("attributes", []).append(key)
        if constant := describe_constant(member):
            facts[f".{key}"] = constant["value"]
    return entries


def describe(name, value):
    """Return the snapshot entries for one object."""
    if inspect.isclass(value):
        return describe_class(name, value)
    if inspect.isfunction(inspect.unwrap(value)):
        return {name: describe_function(value)}
    return {name: describe_constant(value)}


def public_names(path):
    module = importlib.import_module(path)
    docs = " ".join(page.read_text() for page in (FOLDER.parents[1] / "docs").rglob("*.md"))
    pattern = r"^(?:class |def |async def |)([A-Za-z]\w+)(?=[(\[:]| =)"
    defined = re.findall(pattern, inspect.getsource(module), re.MULTILINE)
    mentioned = set(re.findall(r"\w+", docs)) & set(defined)
    return getattr(module, "__all__", sorted(mentioned))


def describe_module(path, names):
    module = importlib.import_module(path)
    entries = {}
    for name in names:
        if hasattr(module, name):
            entries |= describe(name, getattr(module, name))
    return entries


def describe_command(command=cli, words="ringlog"):
    """Return entries for a command and all its arguments, flags and subcommands."""
    context = click.Context(command, **command.context_settings)
    entries = {words: {"required": []}}
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for each in command.get_params(context):
        info = each.to_info_dict()
        facts = {"default": literal(info["default"]), "nargs": each.nargs}
        if info.get("is_flag") or info.get("count"):
            facts["nargs"] = 0
        facts |= {key: info[key] for key in ("multiple", "envvar") if info[key]}
        if isinstance(each.type, click.Choice):
            facts["choices"] = list(each.type.choices)
        names = each.opts + each.secondary_opts
        if each in arguments:
            names = [f"<argument {arguments.index(each) + 1}>"]
        entries |= {f"{words} {name}": facts for name in sorted(names)}
        if each.required:
            entries[words]["required"].append(max(names, key=len))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            entries |= describe_command(command.get_command(context, name), f"{words} {name}")
    return entries


def describe_broker_settings():
    return {name: {"default": literal(getattr(BrokerConfig(), name))} for name in setting_names()}


def describe_metrics():
    return {
        PREFIX + name: {"labels": list(each.labels), "histogram": each.is_histogram}
        for name, each in METRICS.items()
    }


def describe_routes():
    """Return the routes of the console and the schema registry, and a broker's HTTP paths."""
    routes = [
        f"console {method} {re.sub('{.*?}', '{}', route.path)}"
        for route in app._application(mock.Mock()).routes
        for method in sorted(getattr(route, "methods", {"GET"}) - {"HEAD"})
    ]
    for route in ROUTES:
        method, _, path = route.partition(" ")
        routes.append(f"schema registry {method} /{re.sub('[A-Z]+', '{}', path)}")
    port = free_port()
    with (
        tempfile.TemporaryDirectory() as folder,
        InProcessBroker(Path(folder), metrics_listen=f"{HOST}:{port}"),
    ):
        for path in ("/metrics", "/healthz", "/readyz"):
            with closing(HTTPConnection(HOST, port)) as connection:
                connection.request("GET", path)
                routes += [f"broker GET {path}"] * (connection.getresponse().status != 404)
    return {route: {} for route in routes}


def describe_celery():
    """Return what the URL and options of `ringlog.celery` mean. The package exports no names."""
    importlib.import_module("ringlog.celery")
    given = {"bootstrap_servers": ["a:1", "b:2"], "credentials": "app.key"}
    entries = {}
    for url, options in (("ringlog://", {}), ("ringlog://h:1/shop", {}), ("ringlog://h", given)):
        transport = kombu.Connection(url, transport_options=options).transport  # does not connect
        entries[" ".join([url, *options])] = {"value": literal(transport.options[:3])}
    entries["exchange types"] = {"choices": sorted(transport.implements.exchange_type)}
    return entries


def describe_topic_and_group_settings():
    """Start a broker and ask it for the settings of a new topic and a new group."""
    with (
        tempfile.TemporaryDirectory() as folder,
        InProcessBroker(Path(folder)) as broker,
        Admin(broker.address) as admin,
    ):
        admin.create_topic("t", partitions=1)
        with Consumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            while not consumer.assignment:
                consumer.poll(timeout=0.1)
            topic, group = admin.describe_topic("t").config, admin.describe_group("g").settings
    return {
        f"{owner} {name}": {"default": literal(value)}
        for owner, settings in (("topic", topic), ("group", group))
        for name, value in settings.items()
    }


def parameter_changes(old, new):
    """Yield the ways in which a call that fits `old` could fail or change under `new`."""

    def parameters(facts, *kinds):
        return dict(each.partition("=")[::2] for kind in kinds for each in facts.get(kind, []))

    kinds = ("positional", "args", "keywords")
    before, after = parameters(old, *kinds), parameters(new, *kinds)
    order = list(parameters(old, "positional", "args"))
    if list(parameters(new, "positional", "args"))[: len(order)] != order:
        yield f"positional parameters no longer start with {order}"
    for name in parameters(old, "args", "keywords").keys() - parameters(new, "args", "keywords"):
        yield f"keyword {name} is no longer accepted"
    for name, default in after.items():
        if before.get(name) and before[name] != default:
            yield f"default of {name} changed from {before[name]} to {default or 'required'}"
        elif name not in before and not default:
            yield f"new parameter {name} is required"


def breaking_changes(old, new):
    """List what was removed or changed between two sets of entries. Additions are allowed."""
    problems = [f"{name}: removed" for name in old if name not in new]
    for name in (name for name in old if name in new):
        found = list(parameter_changes(old[name], new[name])) if "args" in old[name] else []
        for fact, before in old[name].items():
            after = new[name].get(fact)
            if fact in ("attributes", "bases", "choices", "labels"):
                found += [f"{fact} lost {each}" for each in before if each not in (after or [])]
            elif fact == "required":
                found += [f"{each} is now required" for each in after if each not in before]
            elif fact not in ("positional", "args", "keywords") and before != after:
                found.append(f"{fact} changed from {before} to {after}")
        problems += [f"{name}: {text}" for text in found]
    return problems


SECTIONS = {
    "commands": describe_command,
    "broker settings": describe_broker_settings,
    "topic and group settings": describe_topic_and_group_settings,
    "HTTP routes": describe_routes,
    "metrics": describe_metrics,
    "ringlog.celery": describe_celery,
}


def main():
    paths = [f"ringlog.{path}" for path in MODULES.split()]
    sections = {path: describe_module(path, names) for path, names in OTHER_NAMES.items()}
    sections |= {path: describe_module(path, public_names(path)) for path in paths}
    sections["ringlog.testing.plugin"] = {"ringlog_broker": {}, "ringlog_cluster": {}}
    sections |= {section: describe() for section, describe in SECTIONS.items()}
    blocks = []
    for section, entries in sections.items():
        lines = [
            f'  "{name}": {json.dumps(facts)}'
            for name, facts in entries.items()
            if not name.endswith(" --help")
        ]
        blocks += [f'"{section}": {{\n' + ",\n".join(lines) + "\n}"] * bool(lines)
    SNAPSHOT.write_text("{\n" + ",\n".join(blocks) + "\n}\n")


if __name__ == "__main__":
    main()
