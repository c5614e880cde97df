"""The optional C extension, which does the per-record work of producers and consumers.

The Python code is the reference implementation and raises every error. Each C function handles only
valid input of the usual types and returns None for anything else. The caller then runs the Python
code, which gives the same result for all input that the C function accepts.
"""

import os

EXTENSION_LOADED = False
"""True if the functions below are the compiled ones. Otherwise they always return None."""

if os.environ.get("RINGLOG_PURE_PYTHON", "") in {"", "0"}:
    try:
        from ringlog.speedups._c import decode, encode, make_appender
    except ImportError:
        _reason = "the C extension was not built"
    else:
        EXTENSION_LOADED = True
else:
    _reason = "RINGLOG_PURE_PYTHON is set"

if not EXTENSION_LOADED:

    def _decline(*_arguments: object) -> None:
        return None

    decode = encode = make_appender = _decline

__all__ = ["EXTENSION_LOADED", "decode", "describe", "encode", "make_appender"]


def describe() -> str:
    """Say which implementation is in use."""
    return "C extension" if EXTENSION_LOADED else f"pure Python: {_reason}"
