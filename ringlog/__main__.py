"""Run the `ringlog` command as `python -m ringlog`, for when its script is not on PATH."""

import sys

from ringlog.tools.cli import main

if __name__ == "__main__":
    sys.exit(main())
