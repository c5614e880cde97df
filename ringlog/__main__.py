"""`python -m ringlog`: the `ringlog` command, for where its script is not on the path."""

import sys

from ringlog.tools.cli import main

if __name__ == "__main__":
    sys.exit(main())
