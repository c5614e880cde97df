"""The monotonic clock of the clients' timeouts, which goes on while a test freezes the time.

freezegun replaces the functions of the `time` module, and every module's reference to them. A
deadline on such a clock never arrives. This is the same clock as `time.monotonic`, on every system.
"""

import time
from collections.abc import Callable
from importlib.machinery import BuiltinImporter, ModuleSpec
from importlib.util import module_from_spec
from types import BuiltinFunctionType

# A private instance of the built-in module has the real functions, even during a freeze.
_real_time = module_from_spec(ModuleSpec("time", BuiltinImporter))  # type: ignore[arg-type] # its methods are static
BuiltinImporter.exec_module(_real_time)

monotonic: Callable[[], float] = _real_time.monotonic
monotonic_ns: Callable[[], int] = _real_time.monotonic_ns


def is_frozen() -> bool:
    """Return True if a test has replaced `time.monotonic`, which asyncio's timers use."""
    return type(time.monotonic) is not BuiltinFunctionType  # noqa: TID251 it is not called
