"""ringlog: a log-structured message broker, durable by default.

Applications import `ringlog.client`. This package is the import root: symbolic links make the six
top-level source directories appear as `ringlog.storage`, `ringlog.client` and so on. None of them
is imported here, so that `import ringlog.client` stays fast.
"""

import os.path
import sys

from ringlog._moved import MovedModuleImporter

__version__ = "0.1.0"

if not os.path.isdir(os.path.join(os.path.dirname(__file__), "storage")):  # noqa: PTH112, PTH118, PTH120 pathlib is slow to import
    raise ImportError(
        "ringlog was cloned or copied without symbolic links: ringlog/storage is not a "
        "directory. In the clone, run: git config core.symlinks true && git checkout "
        "-- ringlog (on Windows, use WSL). Then install again."
    )


sys.meta_path.append(MovedModuleImporter())
