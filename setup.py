"""Declares the optional C extension. All other settings are in setup.cfg."""

from setuptools import Extension, setup

SOURCES = ("module", "method", "encode", "decode", "append", "ack")

setup(
    ext_modules=[
        Extension(
            "ringlog.speedups._c",
            [f"ringlog/speedups/{name}.c" for name in SOURCES],
            depends=["ringlog/speedups/speedups.h"],
            optional=True,  # without a compiler, the Python code is used
            py_limited_api=True,
        )
    ],
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
)
