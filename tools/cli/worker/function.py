"""Import a worker's function, and derive its argument from the annotation."""

import inspect
import operator
import os
import pkgutil
import sys
from annotationlib import Format
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_origin

from ringlog.client import BadRecords, Record
from ringlog.client.decisions import Undecodable
from ringlog.client.errors import DeserializationFailed, InvalidArgument
from ringlog.client.outputs.batch_results import serialized_batch
from ringlog.client.outputs.results import awaited, must_await, serialized
from ringlog.client.outputs.stage import check_output_handler
from ringlog.client.runtime.current_records import current_records
from ringlog.client.values.annotations import UNDEFINED_HINT, bare, evaluate, resolve
from ringlog.envelope import Envelope
from ringlog.tools.cli.worker.log_format import print_traceback

_EXAMPLE = "for example billing:charge, for the function charge in billing.py"
_LISTS = (list, Sequence, Iterable)


class Function(NamedTuple):
    """The application's function."""

    call: Callable[[Any], Any]
    annotation: object
    """The resolved type of its first parameter, or of a batch's items. `Any` if there is none."""
    is_async: bool
    has_output: bool = False

    @property
    def value_type(self) -> object:
        """The consumer's `value_type`, which is None if values stay bytes."""
        if self.parameter_class in (Record, Envelope):
            return next(iter(get_args(bare(self.annotation))), None)
        return self.annotation

    @property
    def parameter_class(self) -> object:
        """The annotation without its arguments, such as `Record` or `list`."""
        kind = bare(self.annotation)
        return get_origin(kind) or kind

    @property
    def takes_values(self) -> bool:
        """Whether its calls need nothing of a record but the value."""
        return self.parameter_class not in (Record, Envelope) and not self.has_output

    def handler(self, reject: Callable[[Record, Exception], object]) -> Callable[[Record], object]:
        """Return the handler for a consumer's `run`. `reject` dead-letters a record."""
        call = self._call_for_output if self.has_output else self.call
        if self.parameter_class is Record:
            return call

        def handle_value(record: Record) -> object:
            current_records.set(record)
            return call(record.value)

        def handle_envelope(record: Record) -> object:
            current_records.set(record)
            try:
                envelope = Envelope.from_record(record)
            except DeserializationFailed as error:
                reject(record, Undecodable(error.cause))
                return None
            return call(envelope)

        return handle_envelope if self.parameter_class is Envelope else handle_value

    def handle_batch(self, records: list[Record]) -> object:
        """Call the function as the handler of a consumer's `run_batches`."""
        if self.parameter_class is Record:
            return self._call_with_batch(records.copy(), records)
        current_records.set(records)
        is_envelope = self.parameter_class is Envelope
        values = _envelopes(records) if is_envelope else [record.value for record in records]
        given = values.copy()

        def end_call() -> None:
            # Otherwise the next call would free this batch, and so seem to be slow.
            current_records.set(None)
            if not _is_unchanged(given, values):
                records.clear()  # `run_batches` trusts no index into a changed list

        async def finish(call: Awaitable[object]) -> object:
            try:
                return await call
            finally:
                end_call()

        try:
            result = self._call_with_batch(records, given)
        except BaseException:
            end_call()
            raise
        if self.is_async and inspect.isawaitable(result):
            return finish(result)
        end_call()
        return result

    def _call_with_batch(self, records: list[Record], given: list[Any]) -> object:
        if not self.has_output:
            return self.call(given)
        inputs = given.copy()

        def serialize(result: object) -> object:
            return serialized_batch(result, records, is_changed=not _is_unchanged(given, inputs))

        return self._call_for_output(given, serialize)

    def _call_for_output(
        self, given: object, serialize: Callable[[object], object] = serialized
    ) -> object:
        """Serialize within the call, where the lifespan, time limit and transaction apply."""
        result = self.call(given)
        if self.is_async and must_await(result):
            return _serialized_later(result, serialize)
        return serialize(result)

    def check_takes_one(self, *, is_json: bool) -> None:
        """Raise InvalidArgument if the function seems to be written for `--batch`."""
        if self.parameter_class not in _LISTS:
            return
        is_of_records = self.for_batches().parameter_class in (Record, Envelope)
        if is_of_records or not is_json:
            other = "" if is_of_records else ", or --value-format json if each value is an array"
            raise InvalidArgument(
                "the function takes a list, but without --batch it is called for each record",
                hint=f"add --batch 500{other}",
            )

    def for_batches(self) -> Function:
        """Return the function with the annotation of its list's items, or raise InvalidArgument."""
        if self.parameter_class not in (Any, *_LISTS):
            raise InvalidArgument(
                f"with --batch, the function must take a list, not {self.annotation!r}",
                hint="define it like this: def store(orders: list[Order])",
            )
        return self._replace(annotation=next(iter(get_args(bare(self.annotation))), Any))


async def _serialized_later(pending: object, serialize: Callable[[object], object]) -> object:
    return serialize(await awaited(pending))


def _is_unchanged(items: Sequence[object], before: Sequence[object]) -> bool:
    """Return True if a list still has the same objects at the same indexes."""
    return len(items) == len(before) and all(map(operator.is_, items, before))


def _envelopes(records: list[Record]) -> list[Envelope]:
    envelopes = []
    invalid = {}
    for index, record in enumerate(records):
        try:
            envelopes.append(Envelope.from_record(record))
        except DeserializationFailed as error:
            invalid[index] = Undecodable(error.cause)
    if invalid:
        raise BadRecords(invalid)
    return envelopes


def load(target: str | Callable[[Any], object], *, has_output: bool = False) -> Function:
    """Import `module:function`, looking in the current directory first, or take the function.

    Raises:
        InvalidArgument: It cannot be imported, or cannot be called with one argument.
    """
    call = import_object(target) if isinstance(target, str) else target
    target = target if isinstance(target, str) else getattr(call, "__name__", repr(call))
    if not callable(call) or inspect.isclass(call):
        raise InvalidArgument(f"{target} is not a function", hint=_EXAMPLE)
    inner = inspect.unwrap(call)
    if has_output:
        check_output_handler(call)
    elif inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise InvalidArgument(
            f"{target} is a generator", hint="add --output TOPIC, or remove `yield` from it"
        )
    try:
        signature = inspect.signature(call, annotation_format=Format.FORWARDREF)
        signature.bind(None)
    except (TypeError, ValueError) as error:
        raise InvalidArgument(
            f"{target} cannot be called with one argument: {error}",
            hint="define it like this: def charge(order: Order)",
        ) from None
    body = getattr(inner, "func", inner)  # of a `partial`
    body = body if inspect.isroutine(body) else type(body).__call__
    annotation = next(iter(signature.parameters.values())).annotation
    is_async = inspect.iscoroutinefunction(call) or inspect.iscoroutinefunction(body)
    is_async |= inspect.isasyncgenfunction(body)
    return Function(call, _resolve(target, annotation, inspect.unwrap(body)), is_async, has_output)


def set_up_django() -> None:
    """Load Django's settings and apps, as `manage.py` does, or raise InvalidArgument."""
    sys.path.insert(0, str(Path.cwd()))
    try:
        django = pkgutil.resolve_name("django:")
    except ModuleNotFoundError:
        raise InvalidArgument(
            "--django needs Django, which is not installed",
            hint="install ringlog in the environment of your Django project",
        ) from None
    if not os.environ.get("DJANGO_SETTINGS_MODULE"):
        raise InvalidArgument(
            "--django needs the variable DJANGO_SETTINGS_MODULE",
            hint="set it to the module that manage.py names, such as mysite.settings",
        )
    try:
        django.setup()
    except (Exception, SystemExit) as error:
        print_traceback()
        raise InvalidArgument(
            f"setting up Django raised {error!r}",
            hint="start the worker in the directory of manage.py, and see the traceback above",
        ) from error


def load_exception(name: str) -> type[BaseException]:
    """Import the class for `--pause-on`: `module:Class`, `module.Class` or a built-in name."""
    module, _, attribute = name.rpartition(":" if ":" in name else ".")
    hint = "for example billing:GatewayDown, or OSError"
    try:
        found = import_object(f"{module or 'builtins'}:{attribute}")
    except InvalidArgument as error:
        raise InvalidArgument(f"--pause-on: {error.cause}", hint=hint) from error
    if not isinstance(found, type) or not issubclass(found, BaseException):
        raise InvalidArgument(f"--pause-on {name} is not an exception class", hint=hint)
    return found


def import_object(target: str) -> object:
    """Import `module:name`, or raise InvalidArgument."""
    module, _, name = target.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), *name.split("."))):
        raise InvalidArgument(f"{target!r} does not have the form MODULE:FUNCTION", hint=_EXAMPLE)
    sys.path.insert(0, str(Path.cwd()))
    try:
        found = pkgutil.resolve_name(f"{module}:")
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            hint = f"start the worker in its directory, or set PYTHONPATH; {_EXAMPLE}"
            raise InvalidArgument(f"there is no module {module!r}", hint=hint) from None
        print_traceback()
        hint = "see the traceback above"
        if type(error).__name__ in {"AppRegistryNotReady", "ImproperlyConfigured"}:
            hint += "; a module that uses Django's models needs --django"
        raise InvalidArgument(f"importing {module} raised {error!r}", hint=hint) from error
    try:
        for part in name.split("."):
            found = getattr(found, part)
    except AttributeError:
        raise InvalidArgument(f"module {module} has no {name!r}", hint=_EXAMPLE) from None
    return found


def _resolve(target: str, annotation: object, body: object) -> object:
    """Evaluate one annotation. The others may name types that exist only for type checkers."""
    if annotation is inspect.Parameter.empty:
        return Any
    names, type_params = getattr(body, "__globals__", {}), getattr(body, "__type_params__", ())
    try:
        return resolve(evaluate(annotation, names, type_params))
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise InvalidArgument(
            f"cannot evaluate the annotation of {target}'s parameter: {error}", hint=UNDEFINED_HINT
        ) from None
