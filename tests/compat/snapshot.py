"""Record the public API of a release, and compare the current code with such a record.

A snapshot maps each name to a few facts about it, one name per line. To take one, run this in a
checkout of the release:

    python -m tests.compat.snapshot > tests/compat/api_X_Y_Z.json
"""

import ast
import enum
import importlib
import inspect
import json
import sys
import tempfile
import textwrap
import typing
from pathlib import Path

import click

import ringlog.client
from ringlog.broker.config import BrokerConfig, setting_names
from ringlog.client import Admin, Consumer
from ringlog.tools.broker_process import BrokerProcess
from ringlog.tools.cli import cli

# Every public name that these modules define is part of the API.
MODULES = """
    client.admin client.aio.admin client.aio.consumer client.aio.delivery client.aio.producer
    client.cluster_info client.consumer client.delivery client.errors client.group_info
    client.health client.producer client.record client.topic_info broker.config broker.server
    registry.ring registry.zookeeper storage.log storage.record_batch storage.types
    tools.broker_process tools.local_cluster
"""
# These modules are internal, except for the names listed.
SINGLE_NAMES = {
    "ringlog.client.fetcher": ["Lost"],
    "ringlog.client.messages": ["DescribeBrokerResponse"],
    "ringlog.client.replica_messages": ["DigestReplicaResponse", "ForceReplicaResponse"],
    "ringlog.tools.cli": ["cli", "main"],
}
RUNNABLE_MODULES = """
    ringlog ringlog.tools.cluster_command ringlog.tools.pages ringlog.tools.placement_figures
    ringlog.tools.simulator.long_run ringlog.tools.zookeeper_command
"""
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
    if not issubclass(cls, Exception) or inspect.isfunction(cls.__init__):
        facts |= describe_parameters(cls)
    entries = {name: facts}
    attributes = set().union(*map(instance_attributes, bases))
    for key in sorted(attributes.union(*map(vars, bases))):
        if key.startswith("_") and key not in PROTOCOL_METHODS.split():
            continue
        member = inspect.getattr_static(cls, key, property())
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


def defined_names(module):
    """Yield the public names that a module defines, as opposed to those that it imports."""
    for node in ast.parse(inspect.getsource(module)).body:
        targets = getattr(node, "targets", [getattr(node, "target", node)])
        for name in (getattr(each, "id", getattr(each, "name", "_")) for each in targets):
            if not name.startswith("_") and not isinstance(getattr(module, name), typing.TypeVar):
                yield name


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


def describe_topic_and_group_settings(folder):
    """Start a broker and ask it for the settings of a new topic and a new group."""
    broker = BrokerProcess(folder)
    broker.start()
    try:
        with Admin(broker.address) as admin:
            admin.create_topic("t", partitions=1)
            with Consumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
                while not consumer.assignment:
                    consumer.poll(timeout=0.1)
                topic, group = admin.describe_topic("t").config, admin.describe_group("g").settings
    finally:
        broker.stop()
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
            if fact in ("attributes", "bases", "choices"):
                found += [f"{fact} lost {each}" for each in before if each not in (after or [])]
            elif fact == "required":
                found += [f"{each} is now required" for each in after if each not in before]
            elif fact not in ("positional", "args", "keywords") and before != after:
                found.append(f"{fact} changed from {before} to {after}")
        problems += [f"{name}: {text}" for text in found]
    return problems


def main():
    paths = [f"ringlog.{path}" for path in MODULES.split()]
    names = {path: defined_names(importlib.import_module(path)) for path in paths} | SINGLE_NAMES
    sections = {path: describe_module(path, names[path]) for path in sorted(names)}
    homes = {name: path for path, entries in sections.items() for name in entries}
    sections["exports"] = {name: homes[name] for name in ringlog.client.__all__}
    sections["commands"] = describe_command()
    sections["python -m"] = {name: {} for name in RUNNABLE_MODULES.split()}
    sections["broker settings"] = describe_broker_settings()
    with tempfile.TemporaryDirectory() as folder:
        sections["topic and group settings"] = describe_topic_and_group_settings(Path(folder))
    blocks = []
    for section, entries in sections.items():
        lines = ",\n".join(f'  "{name}": {json.dumps(facts)}' for name, facts in entries.items())
        blocks.append(f'"{section}": {{\n{lines}\n}}')
    sys.stdout.write("{\n" + ",\n".join(blocks) + "\n}\n")


if __name__ == "__main__":
    main()
