"""Run a command in new Linux namespaces, where it can safely change networks and mount disks."""

import os
import shutil
import subprocess
from functools import cache

NAMESPACE_FLAGS = ("--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
TOOLS = ("unshare", "nsenter", "ip", "bridge", "tc", "mount")


@cache
def unavailable_reason() -> str:
    """Return the reason why a sandbox is unavailable, or an empty string if it is available."""
    if os.geteuid() != 0:
        return "network and disk faults require root"
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        return f"{', '.join(missing)} not installed (packages iproute2 and util-linux)"
    tried = subprocess.run(
        ("unshare", *NAMESPACE_FLAGS, "true"), capture_output=True, text=True, check=False
    )
    return "" if tried.returncode == 0 else f"cannot create namespaces: {tried.stderr.strip()}"


def inside(*words: str) -> tuple[str, ...]:
    """Wrap a command so that it runs in a new sandbox. Its children are killed when it exits."""
    return ("unshare", *NAMESPACE_FLAGS, *words)
