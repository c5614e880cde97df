"""The command that installs the packages of an extra, for error messages."""

import re
import shlex


def install_command(extra: str) -> str:
    """Name the extra's packages, because no package index has ringlog itself."""
    from importlib import metadata  # slow to import

    try:
        requirements = metadata.requires("ringlog") or []
    except metadata.PackageNotFoundError:
        return f"pip install '.[{extra}]'"  # this runs from a source tree
    marker = re.compile(rf"""extra == ["']{re.escape(extra)}["']""")
    packages = [one.partition(";")[0].strip() for one in requirements if marker.search(one)]
    return shlex.join(["pip", "install", *packages])
