"""Real files for tests to send through brokers.

These are the `*.log` files in the directory named by RINGLOG_TEST_LOGS or, if that is not set, the
four largest top-level modules of the standard library.
"""

import os
from pathlib import Path

FOLDER = os.environ.get("RINGLOG_TEST_LOGS")
_STANDARD_LIBRARY = Path(os.__file__).parent


def real_files() -> list[Path]:
    """Return the paths of the files to send."""
    if FOLDER:
        return sorted(Path(FOLDER).glob("*.log"))
    sources = sorted(_STANDARD_LIBRARY.glob("*.py"), key=lambda path: path.stat().st_size)
    return sources[-4:]
