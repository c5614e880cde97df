"""Find the executables of the other brokers that `ringlog bench peers` runs."""

import os
import shutil
import sys
from pathlib import Path


def find(name: str) -> str | None:
    """Find a program in this interpreter's environment (activated or not), and then on PATH."""
    # Do not resolve symlinks: a virtual environment's Python links to a file outside it.
    own = str(Path(sys.executable).parent)
    return shutil.which(name, path=os.pathsep.join([own, *os.get_exec_path()]))
