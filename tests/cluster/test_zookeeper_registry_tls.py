"""The ZooKeeper registry over mutual TLS."""

import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from ringlog.registry.errors import RegistryUnreachable
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.tools.launch.zookeeper_server import Tls
from tests.cluster.test_zookeeper_process import make_pair
from tests.fixtures.registries import Registries, controller_of, topic
from tests.fixtures.software import ZOOKEEPER, needs
from tests.fixtures.waiting import collect_garbage
from tests.fixtures.zookeeper import ZooKeeperProcess

pytestmark = needs(*ZOOKEEPER, "openssl")

START_TIMEOUT_MS = 4000


@dataclass(frozen=True)
class Certificates:
    """A directory with a certificate authority and the test certificates."""

    folder: Path

    def settings(self, world: Registries, name: str, **more: object) -> ZooKeeperSettings:
        """Return the settings for a client that presents the certificate `name`."""
        return world.settings(
            tls_ca=str(self.folder / "authority.crt"),
            tls_certificate=str(self.folder / f"{name}.crt"),
            tls_key=str(self.folder / f"{name}.key"),
            hosts="",
            **more,
        )


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    folder = tmp_path_factory.mktemp("certificates")
    make_pair(folder, "authority")
    for name in ("server", "client"):
        make_pair(folder, name, "authority")
    make_pair(folder, "untrusted")
    _make_for(folder, "elsewhere", "IP:127.9.9.9")
    return Certificates(folder)


def server_with(certificates: Certificates, folder: Path, name: str) -> ZooKeeperProcess:
    tls = Tls(
        key_and_certificate=certificates.folder / f"{name}.pem",
        authorities=certificates.folder / "authority.crt",
        client_certificate=certificates.folder / "client.pem",
    )
    return ZooKeeperProcess(folder, tls=tls)


def test_registry_works_over_tls_and_rejects_untrusted_certificates(
    certificates: Certificates, tmp_path: Path
) -> None:
    with server_with(certificates, tmp_path, "server") as server:
        world = Registries(f"{server.address}/tls")
        settings = certificates.settings(world, "client", credentials=("ringlog", "secret"))
        world.fetch(settings)
        one, two = world.open(1, settings=settings), world.open(2, settings=settings)
        controller_of(one, two).create_topic(topic())
        world.close()
        mine = certificates.settings(world, "client", start_timeout_ms=START_TIMEOUT_MS)
        untrusted = str(certificates.folder / "untrusted.crt")
        with ThreadPoolExecutor() as pool:  # in parallel, since each retries until its timeout
            refused = [
                pool.submit(world.fetch, each)
                for each in (
                    world.settings(start_timeout_ms=START_TIMEOUT_MS),  # plain TCP
                    certificates.settings(world, "untrusted", start_timeout_ms=START_TIMEOUT_MS),
                    msgspec.structs.replace(mine, tls_ca=untrusted),  # the server is not trusted
                )
            ]
        for each in refused:
            assert isinstance(each.exception(), RegistryUnreachable)
        assert "certificate verify failed" in str(refused[-1].exception())


def test_server_certificate_for_another_host_is_rejected(
    certificates: Certificates, tmp_path: Path
) -> None:
    with server_with(certificates, tmp_path, "elsewhere") as server:
        world = Registries(server.address)
        settings = certificates.settings(world, "client", start_timeout_ms=START_TIMEOUT_MS)
        with pytest.raises(
            RegistryUnreachable, match="certificate verify failed: IP address mismatch"
        ):
            world.fetch(settings)


def test_missing_certificate_file_is_reported(certificates: Certificates) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        world = Registries(f"127.0.0.1:{listener.getsockname()[1]}")
        settings = msgspec.structs.replace(
            certificates.settings(world, "client", start_timeout_ms=2000), tls_ca="absent.crt"
        )
        with pytest.raises(RegistryUnreachable, match="No such file"):
            world.fetch(settings)
        collect_garbage()  # a leaked socket would raise ResourceWarning here


def _make_for(folder: Path, name: str, host: str) -> None:
    """Create a certificate for `host`, signed by the test authority."""
    key, certificate = folder / f"{name}.key", folder / f"{name}.crt"
    authority = ["-CA", str(folder / "authority.crt"), "-CAkey", str(folder / "authority.key")]
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"),
            *("-subj", f"/CN={name}", "-addext", f"subjectAltName={host}"),
            *("-addext", "keyUsage=digitalSignature,keyEncipherment,keyCertSign"),
            *("-keyout", str(key), "-out", str(certificate), *authority),
        ],
        check=True,
        capture_output=True,
    )
    (folder / f"{name}.pem").write_text(key.read_text() + certificate.read_text())
