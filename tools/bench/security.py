"""Keys, certificates and an ordinary user for the benchmarks that run with security on."""

import subprocess
from pathlib import Path
from typing import NamedTuple

from ringlog.tools.launch import downloads
from ringlog.tools.launch.broker_process import PROGRAM
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.ports import HOST

USER = "bench"
"""The user, whose ACLs cover the topics and groups that begin with its name."""


class Login(NamedTuple):
    """What a Kafka client needs for TLS and SASL PLAIN as `USER`."""

    certificate: Path
    password: str


def make_keys(folder: Path) -> tuple[str, ...]:
    """Create a cluster's keys in `folder`, and return the broker options that use them."""
    _ringlog("keys", "init", folder)
    return "--broker-key", str(folder / "broker.key")


def add_user(folder: Path, address: str) -> str:
    """Add `USER` to the broker whose keys are in `folder`. Return the path of its key file."""
    key = folder / f"{USER}.key"
    as_admin = _as_admin(folder, address)
    _ringlog("user", "add", USER, "--out", key, *as_admin)
    rights = ("--topic", f"{USER}*", "--group", f"{USER}*", "--operations", "all")
    _ringlog("acl", "allow", USER, *rights, *as_admin)
    return str(key)


def add_password(folder: Path, address: str) -> str:
    """Give `USER` a password for Kafka clients, and return it."""
    return _ringlog("user", "password", USER, "--generate", *_as_admin(folder, address)).strip()


def make_certificate(folder: Path) -> tuple[Path, Path]:
    """Create a self-signed certificate for loopback. Return its path and that of its key."""
    certificate = folder.absolute() / "tls.crt"
    key = folder.absolute() / "tls.pem"
    downloads.run(
        *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=bench"),
        *("-addext", f"subjectAltName=IP:{HOST}", "-keyout", key, "-out", certificate),
    )
    return certificate, key


def _as_admin(folder: Path, address: str) -> tuple[object, ...]:
    return "-b", address, "--credentials", folder / "admin.key"


def _ringlog(*words: object) -> str:
    done = subprocess.run([*PROGRAM, *map(str, words)], capture_output=True, text=True, check=False)
    if done.returncode:
        raise ProcessFailed(
            f"ringlog {words[0]} {words[1]} failed", hint="see its output above", log=done.stderr
        )
    return done.stdout
