"""The compiled modules under the address and undefined-behaviour sanitizers. These run long."""

import os
import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT
from tests.fixtures.seeds import seeds
from tests.fixtures.software import COMPILER, needs
from tests.repo.test_packaging import copy_tree, run

pytestmark = needs(*COMPILER)

SANITIZERS = "-fsanitize=address,undefined -fno-sanitize-recover=all"
# It imports this build before pytest can put the source tree first on the path.
WITH_THIS_BUILD = """
import os
from ringlog.speedups import COMPILED, native
assert COMPILED and native.__file__.startswith(os.getcwd())
"""


@pytest.fixture(scope="module")
def sanitized(tmp_path_factory):
    """Return a function that runs a program with a sanitized build."""
    source = copy_tree(tmp_path_factory.mktemp("sanitized"))
    (source / "tests/__init__.py").unlink()
    (source / "tests").rmdir()
    # Python's own options let signed integers wrap, which would hide overflows.
    options = {"CFLAGS": f"-g -O1 -fno-wrapv -fstrict-overflow {SANITIZERS}", "LDFLAGS": SANITIZERS}
    run(sys.executable, "setup.py", "build_ext", "--inplace", cwd=source, **options)
    variables = {
        "LD_PRELOAD": subprocess.getoutput("gcc -print-file-name=libasan.so"),
        "ASAN_OPTIONS": "detect_leaks=0",  # the interpreter leaks; test_leaks.py covers this code
        "PYTHONMALLOC": "malloc",  # gives every object its own guarded allocation
        "PYTHONPATH": f"{source}{os.pathsep}{ROOT}",
        "RINGLOG_PURE_PYTHON": "",
    }
    return lambda code: run(sys.executable, "-c", WITH_THIS_BUILD + code, cwd=source, **variables)


@seeds()
@pytest.mark.parametrize(
    ("fuzzer", "rounds"),
    [
        ("comparison.fuzz", 30_000),
        ("test_columns.fuzz", 3_000),
        ("json_values.fuzz_is_plain", 5_000),
        ("test_small_batches.fuzz", 1_500),
        ("test_runs.fuzz_runs", 300),
        ("test_runs.fuzz_views", 300),
        ("test_gaps.fuzz", 500),
        ("test_checksum.fuzz", 200),
        ("seeded.fuzz", 300),
    ],
)
def test_fuzzing(sanitized, fuzzer, rounds, seed):
    module = fuzzer.partition(".")[0]
    sanitized(f"from tests.unit.speedups import {module}; {fuzzer}({rounds}, {seed})")


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_the_tests_of_the_clients_part(sanitized):
    names = ("test_append.py", "test_rows.py", "test_deliver.py", "test_ack.py", "test_method.py")
    words = ["-s", "--assert=plain", *(str(ROOT / "tests/unit/speedups" / name) for name in names)]
    assert " passed" in sanitized(f"import pytest; raise SystemExit(pytest.main({words}))")
