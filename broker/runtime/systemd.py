"""Tells systemd that the broker is ready or stopping, as sd_notify(3) describes."""

import logging
import os
import socket

_log = logging.getLogger(__name__)


def notify(message: str) -> None:
    """Send a message such as `READY=1`, if the process runs in a unit with `Type=notify`."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    address = "\0" + path[1:] if path.startswith("@") else path
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(1)
            manager.sendto(message.encode(), address)
    except OSError as error:
        _log.warning("cannot send %s to systemd at NOTIFY_SOCKET=%r: %s", message, path, error)
