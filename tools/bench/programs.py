"""Where the server of a peer is installed.

Owns where to look. Must not know what is looked for.
"""

import os
import shutil
import sys
from pathlib import Path


def find(name: str) -> str | None:
    """A program of this Python's own environment, activated or not, else one on the path."""
    # Not resolved: the Python of a virtual environment is a link that leads out of it.
    own = str(Path(sys.executable).parent)
    return shutil.which(name, path=os.pathsep.join([own, *os.get_exec_path()]))
