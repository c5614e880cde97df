"""Read the containers that the files in deploy/ describe, and run them as local processes.

Only addresses and paths are changed: each HOST:PORT gets a free port on loopback, and each volume
a temporary folder.
"""

import json
import re
import shlex
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, field

import yaml

from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment, running

DEPLOY = ROOT / "deploy"
NAMESPACE = "shop"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
IMAGE_ENVIRONMENT = dict(re.findall(r"(RINGLOG_\w+)=(\S+)", DOCKERFILE))
MANIFESTS = {
    (one["kind"], one["metadata"]["name"]): one
    for path in DEPLOY.glob("kubernetes*.yaml")
    for one in yaml.safe_load_all(re.sub(r"# (?=- \{name: \w+_EXTERNAL_)", "", path.read_text()))
}
"""The manifests, with the external listeners enabled."""


@dataclass
class Container:
    names: list[str]
    """The host names under which other containers reach it."""
    arguments: list[str]
    variables: dict[str, str]
    health_command: list[str] = field(default_factory=list)
    probes: list[dict] = field(default_factory=list)
    secrets: dict[str, dict] = field(default_factory=dict)
    """The secret volumes, by mount path."""
    published: dict[str, str] = field(default_factory=dict)
    """The container's port for each address that leads to it from outside."""


def image_container():
    health, arguments = map(json.loads, re.findall(r"CMD (\[.*\])", DOCKERFILE))
    # The default of `listen` is spelled out so that it too moves to a free port.
    variables = IMAGE_ENVIRONMENT | {"RINGLOG_LISTEN": "127.0.0.1:5555"}
    return Container(["image"], arguments, variables, health)


def compose_containers():
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    return [
        Container(
            [name],
            shlex.split(service["command"]),
            IMAGE_ENVIRONMENT | service.get("environment", {}),
            service.get("healthcheck", {}).get("test", [])[1:] or image_container().health_command,
            published=dict(one.rsplit(":", 1) for one in service["ports"]),
        )
        for name, service in services.items()
        if "build" in service
    ]


def kubernetes_containers():
    brokers = MANIFESTS["StatefulSet", "ringlog"]["spec"]
    first, pods = brokers["ordinals"]["start"], []
    for ordinal in range(first, first + brokers["replicas"]):
        fields = {
            "metadata.name": f"ringlog-{ordinal}",
            "metadata.namespace": NAMESPACE,
            "metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal),
            "metadata.labels['topology.kubernetes.io/zone']": f"zone-{ordinal}",
        }
        name = f"ringlog-{ordinal}.{brokers['serviceName']}"
        pods.append(_pod([name, f"{name}.{NAMESPACE}.svc"], brokers, fields))
        service = MANIFESTS["Service", f"ringlog-{ordinal}-external"]["spec"]
        host = service["selector"]["statefulset.kubernetes.io/pod-name"] + ".example.org"
        pods[-1].published = {f"{host}:{one['port']}": one["port"] for one in service["ports"]}
    console = MANIFESTS["Deployment", "ringlog-console"]["spec"]
    return [*pods, _pod(["ringlog-console"], console, {})]


def _pod(names, workload, fields):
    pod = workload["template"]["spec"]
    [container] = pod["containers"]
    variables = dict(IMAGE_ENVIRONMENT)
    for one in container.get("env", ()):
        value = one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[one["name"]] = re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], value)
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    probes = [probe["httpGet"] for name, probe in container.items() if name.endswith("Probe")]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    return Container(
        names,
        container["args"],
        variables,
        probes=[probe | {"port": ports[probe["port"]]} for probe in probes],
        secrets={mounts[volume["name"]]: volume["secret"] for volume in pod["volumes"]},
    )


class LocalHost(ExitStack):
    """Runs containers until the end of a `with` block. `secrets` has the files of each secret."""

    def __init__(self, folder, containers, zookeeper="", secrets=None):
        super().__init__()
        self._folder, self._zookeeper, self._secrets = folder, zookeeper, secrets
        self._owners = {name: one.names[0] for one in containers for name in one.names}
        self._ports = defaultdict(free_port)

    def address(self, name, port):
        return f"{HOST}:{self._ports[self._owners[name], int(port)]}"

    def localized(self, container, text):
        """Replace the addresses and paths in a container's argument or variable."""
        own = container.names[0]

        def address(match):
            if match[0] == "zookeeper:2181":
                return self._zookeeper
            if match[0] in container.published:
                return self.address(own, container.published[match[0]])
            return self.address(own if match[1] in {"0.0.0.0", HOST} else match[1], match[2])

        text = re.sub(r"(\w[\w.-]*):(\d{4})\b", address, text)
        return re.sub(
            r"/(etc|var/lib)/ringlog", lambda path: f"{self._folder}/{own}{path[0]}", text
        )

    def start(self, container):
        for path, volume in container.secrets.items():
            # Like the kubelet, mount each file as a symbolic link into a hidden folder.
            mount = self._folder / container.names[0] / path.lstrip("/")
            (mount / "..data").mkdir(parents=True)
            for name, data in self._secrets[volume["secretName"]].items():
                (mount / "..data" / name).write_bytes(data)
                (mount / "..data" / name).chmod(volume["defaultMode"])
                (mount / name).symlink_to(f"..data/{name}")
        arguments = [self.localized(container, text) for text in container.arguments]
        variables = {
            name: self.localized(container, text) for name, text in container.variables.items()
        }
        variables["RINGLOG_ZOOKEEPER_JOIN_WAIT_MS"] = "100"
        # The temporary folder may be on a small disk.
        shell = environment(**variables, RINGLOG_DISK_RESERVE_BYTES="0")
        return self.enter_context(running(*arguments, shell=shell))
