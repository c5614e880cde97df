"""The build of the compiled modules, and the slips in them that would silently cost speed."""

import ast
import re
import runpy
import shutil
import sys

import pytest

from tests.fixtures.software import COMPILER, needs
from tests.repo.source_tree import ROOT, assert_none, files
from tests.repo.test_packaging import BUILD_CACHE, copy_tree, run

SETUP = runpy.run_path(str(ROOT / "setup.py"))
SOURCES = [path for path in SETUP["COMPILED"] if path.endswith(".py")]
EACH_SOURCE = pytest.mark.parametrize("path", SOURCES)
SMALL = "client/fetch/parsed_values.py"


def parsed(path):
    return ast.parse((ROOT / path).read_text())


def functions_of(tree):
    return [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]


def test_no_c_is_written_by_hand_and_no_bounds_check_is_off():
    assert [name for name in files() if name.endswith((".c", ".h"))] == []
    assert [path for path in SETUP["COMPILED"] if "boundscheck" in (ROOT / path).read_text()] == []


def test_every_module_that_is_written_for_cython_is_compiled():
    sources = [name for name in files() if name.endswith(".py") and not name.startswith("tests/")]
    typed = {name for name in sources if "no_cython as cython" in (ROOT / name).read_text()}
    assert typed == set(SOURCES)


@EACH_SOURCE
def test_functions_use_only_declared_constants(path):
    """Each use of a Python constant is a dictionary lookup."""
    tree = parsed(path)
    declared = {
        (node.targets[0] if isinstance(node, ast.Assign) else node.target).id
        for node in tree.body
        if isinstance(node, ast.Assign | ast.AnnAssign) and "= cython.declare(" in ast.unparse(node)
    }
    assert_none(
        [
            f"{path}:{node.lineno}: give {node.id} a C variable with cython.declare"
            for function in functions_of(tree)
            for statement in function.body
            for node in ast.walk(statement)
            if isinstance(node, ast.Name) and re.fullmatch("[A-Z_0-9]{3,}", node.id)
            if node.id not in declared
        ]
    )


@EACH_SOURCE
def test_private_functions_are_c_functions(path):
    """Except for one that runs once at import, or that a Python subclass calls or implements."""
    tree, declarations = parsed(path), (ROOT / path).with_suffix(".pxd")
    in_c = re.findall(r"(\w+)\(", declarations.read_text()) if declarations.exists() else []
    code = [ast.unparse(line) for function in functions_of(tree) for line in function.body]
    called = set(re.findall(r"(\w+)\(", "\n".join(code)))
    assert_none(
        [
            f"{path}:{node.lineno}: {node.name} needs @cython.cfunc, or a line in the .pxd file"
            for node in functions_of(tree)
            if re.match("_[a-z]", node.name) and node.name not in in_c
            if "cython.cfunc" not in map(ast.unparse, node.decorator_list)
            if node.name in called and "NotImplementedError" not in ast.unparse(node)
        ]
    )


@EACH_SOURCE
def test_the_primitives_replace_no_other_name(path):
    """`cimport *` silently wins over an import or a definition with the same name."""
    text = re.sub(r'""".*?"""', "", (ROOT / "ringlog/speedups/native.pxd").read_text(), flags=re.S)
    imports = ",".join(re.findall(r"cimport ([\w, ]+)", text))
    taken = {name.split()[-1] for name in imports.split(",")}
    taken |= set(re.findall(r"(?m)^c(?:def|typedef) [^(\n]*?(\w+)(?:\(|:?$)", text))
    assert {"take", "Size", "Output", "memcpy"} <= taken
    own = set()
    for node in parsed(path).body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            own |= {name.asname or name.name for name in node.names}
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            own.add(node.name)
        elif isinstance(node, ast.Assign):
            own.add(ast.unparse(node.targets[0]))
    assert own & taken == set()


METHOD = """

@cython.final
@cython.cclass
class Counter:
    @cython.cfunc
    {}
    def count(self) -> Size:
        return 1

    def total(self) -> int:
        return self.count()
"""


CHECKED_CALL = re.compile(r"(\w+)\(.*; if \(unlikely\(PyErr_Occurred\(\)\)\)")
"""A call after which the C code must ask Python whether it failed."""


def checked_calls(module, folder):
    return CHECKED_CALL.findall(SETUP["c_file"](module, folder).read_text("utf-8"))


def test_cython_has_no_warning_and_no_function_lacks_its_exceptval(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    SETUP["stage_sources"](tmp_path)
    modules = [name for name, path in SETUP["MODULES"].items() if path]
    assert SETUP["translate"](modules, tmp_path) == ""
    assert_none([f"{name}: {call}" for name in modules for call in checked_calls(name, tmp_path)])


@pytest.mark.parametrize("decorator", ["@cython.inline", "@cython.nogil"])
def test_a_missing_exceptval_is_noticed(tmp_path, monkeypatch, decorator):
    monkeypatch.chdir(ROOT)
    SETUP["stage_sources"](tmp_path)
    with (tmp_path / "ringlog" / SMALL).open("a") as file:
        file.write(METHOD.format(decorator))
    module = "ringlog.client.fetch.parsed_values"
    SETUP["translate"]([module], tmp_path)
    assert any("Counter_count" in call for call in checked_calls(module, tmp_path))


@needs(*COMPILER)
def test_an_edit_takes_effect_at_once_and_only_its_module_is_compiled_again(tmp_path):
    source, cache = copy_tree(tmp_path / "source"), tmp_path / "cache"
    if BUILD_CACHE:  # otherwise the first build takes half a minute
        shutil.copytree(BUILD_CACHE, cache, ignore=shutil.ignore_patterns("tmp*"))
    cache.mkdir(exist_ok=True)

    def build(**variables):
        before = set(cache.iterdir())
        words = (sys.executable, "setup.py", "build_ext", "--inplace")
        run(*words, cwd=source, RINGLOG_BUILD_CACHE=str(cache), **variables)
        return [one.name.partition("-")[0] for one in set(cache.iterdir()) - before]

    def state():
        code = """
from ringlog import speedups
from ringlog.client.fetch import parsed_values
print(speedups.describe(), hasattr(parsed_values, "ADDED"))"""
        return run(sys.executable, "-c", code, cwd=source, RINGLOG_PURE_PYTHON="").strip()

    build()
    assert state() == "compiled False"
    with (source / SMALL).open("a") as file:
        file.write("ADDED = 1\n")
    assert state() == "pure Python: its sources have changed since the build True"
    assert build(CC="no-compiler") == []
    assert state() == "pure Python: its sources have changed since the build True"
    assert build() == ["ringlog.client.fetch.parsed_values"]
    assert state() == "compiled True"
