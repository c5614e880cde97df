"""A real Windows Python in Wine, with ringlog's requirements. It is kept in the user's cache.

    python -m tests.compat.platforms.wine [ARGUMENT...]

runs it on the sources, as in `python -m tests.compat.platforms.wine -m ringlog --help`.

Wine cannot show Windows' own TCP stack, NTFS, a real console, PowerShell or MSVC.
"""

import configparser
import os
import runpy
import shutil
import subprocess
import sys
from contextlib import chdir, contextmanager

from packaging.requirements import Requirement

from ringlog.tools.launch import downloads
from tests.fixtures.paths import ROOT

WINE = "/usr/lib/wine/wine64"
WINE_SERVER = "/usr/lib/wine/wineserver64"
COMPILER = "x86_64-w64-mingw32-gcc"
PACKAGES = ("wine64", "gcc-mingw-w64-x86-64-win32")
"""The Debian packages with those programs. The Python comes from conda-forge, by micromamba."""
PYTHON_VERSION = "3.14"
TEST_PACKAGES = {
    *("celery", "deltalake", "duckdb", "gevent", "hypothesis", "pandas", "polars", "pyarrow"),
    *("django", "pydantic", "pytest", "pytest-timeout", "sqlalchemy"),
}

# Libraries that are written in Rust call this function, which Wine 8 lacks.
PROCESS_PRNG = """
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T size)
{
    return RtlGenRandom(data, (ULONG)size);
}
"""


def windows_path(path):
    return "Z:" + str(path).replace("/", "\\")


def requirements():
    """Return what ringlog and the client tests need on Windows. pip would judge by this system."""
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    own = map(Requirement, settings["options"]["install_requires"].strip().splitlines())
    tests = map(Requirement, settings["options.extras_require"]["test"].strip().splitlines())
    system = {"sys_platform": "win32", "python_version": PYTHON_VERSION}
    chosen = [one for one in own if one.marker is None or one.marker.evaluate(system)]
    chosen += [one for one in tests if one.name in TEST_PACKAGES]
    return [*(f"{one.name}{one.specifier}" for one in chosen), "colorama", "cffi"]


def _variables(folder):
    python = windows_path(folder / "python")
    return {
        "WINEPREFIX": str(folder / "prefix"),
        "WINEDEBUG": "-all",
        # Wine would download the first two. Python's WMI query crashes Wine 8, and NumPy needs
        # functions that only the real C library has.
        "WINEDLLOVERRIDES": "mscoree=;mshtml=;wbemprox=d;winedbg.exe=d;ucrtbase=n,b",
        "WINEPATH": rf"{python};{python}\Library\bin",
        "PYTHONPYCACHEPREFIX": windows_path(folder / "bytecode"),
    }


def _install(folder):
    python = folder / "python"
    folder.mkdir()
    downloads.from_conda_forge(python, "--platform=win-64", f"python={PYTHON_VERSION}")
    shutil.rmtree(python / "lib", ignore_errors=True)  # Windows would take it for `Lib`
    shutil.rmtree(python / "share/zoneinfo", ignore_errors=True)  # python.org's Python has none
    packages = python / "Lib/site-packages"
    downloads.run(
        *(sys.executable, "-m", "pip", "install", "--target", packages, "--no-compile"),
        *("--platform=win_amd64", f"--python-version={PYTHON_VERSION}", "--only-binary=:all:"),
        *requirements(),
    )
    (packages / "wine.pth").write_text("import _winapi; del _winapi.CopyFile2  # Wine 8 lacks it\n")
    downloads.run(WINE, "wineboot", "--init", variables=_variables(folder))
    downloads.run(WINE, "winecfg", "-v", "win10", variables=_variables(folder))
    downloads.run(WINE_SERVER, "--wait", variables=_variables(folder))
    (source := folder / "prng.c").write_text(PROCESS_PRNG)
    library = folder / "prefix/drive_c/windows/system32/bcryptprimitives.dll"
    downloads.run(COMPILER, "-shared", source, "-o", library)


class WindowsPython:
    """Runs the Windows Python with `sources` on its path."""

    def __init__(self, sources=ROOT):
        self._folder = downloads.cached(f"windows-python-{PYTHON_VERSION}", _install)
        self.home = self._folder / "python"
        self.command = [WINE, str(self.home / "python.exe")]
        self.variables = _variables(self._folder) | {"PYTHONPATH": windows_path(sources)}

    @contextmanager
    def server(self):
        """Start Wine's services, which would otherwise keep the pipes of the first program open."""
        variables = os.environ | self.variables
        silent = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        subprocess.run([WINE, "cmd", "/c", "exit"], env=variables, check=True, **silent)
        # The server exits a few seconds after its last program, and this one reads until its end.
        with subprocess.Popen([WINE, "cmd"], env=variables, **silent | {"stdin": subprocess.PIPE}):
            yield

    def compile_modules(self, sources):
        """Build the compiled modules in a copy of the sources."""
        setup, staged = runpy.run_path(str(ROOT / "setup.py")), sources / "build"
        with chdir(sources):
            setup["stage_sources"](staged)
        setup["translate"](list(setup["MODULES"]), staged)
        library = self.home / f"libs/python{PYTHON_VERSION.replace('.', '')}.lib"
        for module in setup["MODULES"]:
            path = sources.joinpath(*module.split(".")[1:]).with_suffix(".pyd")
            if not path.parent.is_dir():
                path = sources / "ringlog" / path.relative_to(sources)
            downloads.run(
                *(COMPILER, "-shared", "-O1", "-DMS_WIN64", "-I", self.home / "include"),
                *(setup["c_file"](module, staged), library, "-o", path),
            )


if __name__ == "__main__":
    windows = WindowsPython()
    # Python does not start in Wine if its output is a file, so it gets a pipe.
    with subprocess.Popen(
        [*windows.command, *sys.argv[1:]],
        env=os.environ | windows.variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        while output := process.stdout.read1():
            sys.stdout.buffer.write(output)
            sys.stdout.flush()
    sys.exit(process.returncode)
